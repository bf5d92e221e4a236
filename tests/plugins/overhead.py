"""Save the CPU time that the test process spends on neither the product nor an assertion."""

import fcntl
import functools
import gc

import pytest
import redis.utils

GC_THRESHOLD = 200_000
"""Allocations between collections. Each test ends with one anyway, so this only bounds the memory of a long test."""
NOTABLE_FIXTURE_SECONDS = 0.01
"""A quicker setup or teardown is missing from the durations of a parallel run."""


def pytest_configure(config):
    config.add_cleanup(functools.partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(GC_THRESHOLD)

    # redis-py parses its own package metadata for each new connection, which costs more than most tests.
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    patch.setattr(redis.utils, "get_lib_version", functools.cache(redis.utils.get_lib_version))

    for hook in config.hook.pytest_runtest_logreport.get_hookimpls():
        if type(hook.plugin).__name__ == "WorkerInteractor":
            patch.setattr(hook, "function", functools.partial(_send_notable_report, hook.function))


def _send_notable_report(send, report):
    """Keep an uneventful setup or teardown in its worker, because sending a report costs as much as a small test."""
    if report.when == "call" or not report.passed or report.duration >= NOTABLE_FIXTURE_SECONDS:
        send(report)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one worker at a time import a test module, so that the others find its bytecode and need not compile it."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)
