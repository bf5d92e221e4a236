"""Save the CPU time that the test process spends on neither the product nor an assertion."""

import fcntl
import functools
import gc

import pytest
import redis.utils

GC_THRESHOLD = 200_000
"""Allocations between collections. Each test ends with one anyway, so this only bounds the memory of a long test."""


def pytest_configure(config):
    config.add_cleanup(functools.partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(GC_THRESHOLD)

    # redis-py parses its own package metadata for each new connection, which costs more than most tests.
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    patch.setattr(redis.utils, "get_lib_version", functools.cache(redis.utils.get_lib_version))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one worker at a time import a test module, so that the others find its bytecode and need not compile it."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)
