"""Assign each test to exactly one tier, and give it that tier's timeout. `--tier NAME` runs one tier."""

import argparse
import faulthandler
import functools
import os
import re
import sys

import pytest

TIMEOUT_SECONDS = {
    "fast": 120,
    "slow": 120,
    "integration": 300,
    "cluster": 300,
    "servers": 300,
    "realtime": 600,
    "release": 1800,
}
"""These only end a test that hangs, so they leave room for a heavily loaded machine. No assertion relies on them."""
IDLE_PRIORITY_TIMEOUT_SECONDS = 1800
"""Replaces a test's timeout at idle priority, where it stands still for as long as other processes use every core."""

VIRTUAL_TIME_FOLDERS = frozenset({"unit", "surface", "virtual_time"})
VIRTUAL_TIME_TIERS = frozenset({"fast", "slow"})
SLOW_FOLDERS = ("tests/unit/bench", "tests/unit/lab")
"""The tests of the tools around the product. Subfolders are included."""
CONTROL_PLANE_FIXTURES = frozenset({"cluster", "scaling_cluster"})
FOREGROUND_FIXTURES = frozenset({"virtual_redis"})
"""The product reaches these over real sockets, whose timeouts of a few seconds are in real time."""

_has_failed = pytest.StashKey[bool]()


def pytest_addoption(parser):
    parser.addoption(
        "--tier", action="append", choices=list(TIMEOUT_SECONDS), help="run only this tier; may be given repeatedly"
    )
    parser.addoption("--shard", type=_parse_shard, metavar="K/N", help="run only the Kth of N parts of the test files")


def _parse_shard(text):
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if match is None or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"invalid shard {text!r}; expected a value such as 1/2 or 2/2")
    return int(match[1]), int(match[2])


def tier_of(item):
    """Return the tier of a test: by its markers, its fixtures and its folder."""
    folder = _folder_of(item.path, item.config.rootpath)
    if folder == "release" or item.get_closest_marker("release"):
        return "release"
    if folder in VIRTUAL_TIME_FOLDERS:
        return "slow" if _is_slow(item) else "fast"
    if item.get_closest_marker("realtime"):
        return "realtime"
    if item.get_closest_marker("cluster") or CONTROL_PLANE_FIXTURES & set(getattr(item, "fixturenames", ())):
        return "cluster"
    if folder == "servers" or item.get_closest_marker("servers"):
        return "servers"
    return "integration"


def _is_slow(item):
    """Return whether a test is slow by its folder, or by a marker that does not exempt its case."""
    if _is_slow_folder(item.path.parent, item.config.rootpath):
        return True
    marker = item.get_closest_marker("slow")
    return marker is not None and _case_of(item) not in marker.kwargs.get("except_for", ())


@functools.cache
def _is_slow_folder(path, root):
    return any(path.is_relative_to(root / folder) for folder in SLOW_FOLDERS)


def _case_of(item):
    """Return the id of a parametrized test's case; None for any other test."""
    return item.callspec.id if hasattr(item, "callspec") else None


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name):
    """Refuse an unknown id in `except_for`, because renaming a case would silently make it run less often."""
    items = yield
    if isinstance(items, list) and items:
        markers = items[0].iter_markers("slow")
        exempt_cases = {case for marker in markers for case in marker.kwargs.get("except_for", ())}
        if unknown := exempt_cases.difference(map(_case_of, items)):
            pytest.fail(f"{name} has no case {sorted(unknown)}; correct its marker's except_for", pytrace=False)
    return items


@functools.cache
def _folder_of(path, root):
    """Return the name of the folder directly below `tests/` that holds `path`; None for any other path."""
    tests = root / "tests"
    return path.relative_to(tests).parts[0] if tests in path.parents else None


def pytest_ignore_collect(collection_path, config):
    """Save a tier the seconds that importing the tests of the other tiers takes."""
    tiers = set(config.getoption("tier") or ())
    if tiers == {"fast"} and _is_slow_folder(collection_path, config.rootpath):
        return True
    folder = _folder_of(collection_path, config.rootpath)
    if not tiers or "release" in tiers or folder is None or not collection_path.is_dir():
        return None
    if folder in VIRTUAL_TIME_FOLDERS:
        is_needed = not tiers.isdisjoint(VIRTUAL_TIME_TIERS)
    else:
        is_needed = not tiers.issubset(VIRTUAL_TIME_TIERS)
    return None if is_needed else True  # False would overrule other plugins


def pytest_itemcollected(item):
    if FOREGROUND_FIXTURES.intersection(getattr(item, "fixturenames", ())):
        item.add_marker(pytest.mark.foreground)


def pytest_collection_modifyitems(config, items):
    if config.getoption("timeout") is None:
        for item in items:
            _set_timeout(item)
    if wanted := config.getoption("tier"):
        _select(config, items, lambda item: tier_of(item) in wanted)
    if shard := config.getoption("shard"):
        number, count = shard
        # Whole files, whose tests share fixtures. They are sorted, because each run has another random order.
        paths = set(sorted({item.path for item in items})[number - 1 :: count])
        _select(config, items, lambda item: item.path in paths)


def _set_timeout(item):
    if hasattr(os, "SCHED_IDLE") and os.sched_getscheduler(0) == os.SCHED_IDLE:
        item.add_marker(pytest.mark.timeout(IDLE_PRIORITY_TIMEOUT_SECONDS), append=False)
    elif not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(TIMEOUT_SECONDS[tier_of(item)]))


def _select(config, items, is_wanted):
    config.hook.pytest_deselected(items=[item for item in items if not is_wanted(item)])
    items[:] = filter(is_wanted, items)


def pytest_exception_interact(node):
    node.stash[_has_failed] = True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """End the process if a teardown hangs, because pytest-timeout stops watching a test once it has failed."""
    if _has_failed not in item.stash:
        return (yield)
    faulthandler.dump_traceback_later(TIMEOUT_SECONDS[tier_of(item)], exit=True, file=sys.__stderr__)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()
