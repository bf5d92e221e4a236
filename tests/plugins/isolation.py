"""Keep process-wide state from outliving a test, so that tests pass in any order."""

import contextlib
import gc
import logging
import os
import signal
import threading
from pathlib import Path

import pytest
import structlog
from plugins.tiers import tier_of

from trimtab import _timers

THREAD_EXIT_SECONDS = 20.0
"""How long a thread that was told to stop may take to end. Only a test that leaks one waits this long."""

_threads_before = pytest.StashKey[set]()
_shared_threads = pytest.StashKey[set]()


def pytest_configure(config):
    config.stash[_shared_threads] = set()
    os.environ["KUBECONFIG"] = "/nonexistent/kubeconfig"  # or commands would search the developer's own cluster


@pytest.fixture(autouse=True)
def _restore_process_state():
    """Undo what a command that runs inside the test process sets up for itself."""
    with _restore_logging(), _restore_environment(), _restore_interpreter():
        yield


@contextlib.contextmanager
def _restore_logging():
    def loggers():
        named = logging.root.manager.loggerDict.values()
        return [logging.root, *(logger for logger in list(named) if isinstance(logger, logging.Logger))]

    def is_pytests(handler):  # pytest swaps its own handlers between the phases of a test
        return type(handler).__module__.startswith("_pytest")

    before = {logger: (logger.level, logger.filters[:]) for logger in loggers()}
    root_handlers = [handler for handler in logging.root.handlers if not is_pytests(handler)]
    structlog_config = structlog.get_config()
    try:
        yield
    finally:
        logging.root.handlers = [*root_handlers, *filter(is_pytests, logging.root.handlers)]
        for logger in loggers():
            level, logger.filters = before.get(logger, (logging.NOTSET, []))
            if logger.level != level:
                logger.setLevel(level)
        structlog.configure(**structlog_config)


@contextlib.contextmanager
def _restore_environment():
    variables = os.environ._data.copy()  # `dict(os.environ)` decodes each entry, which costs as much as a small test
    folder = Path.cwd()
    try:
        yield
    finally:
        for name, _ in os.environ._data.items() ^ variables.items():
            if name in variables:
                os.environb[name] = variables[name]
            else:
                del os.environb[name]
        os.chdir(folder)


@contextlib.contextmanager
def _restore_interpreter():
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef, request):
    """Exempt the threads of fixtures that several tests share from the leak check."""
    before = set(threading.enumerate())
    try:
        return (yield)
    finally:
        if fixturedef.scope != "function":
            request.config.stash[_shared_threads].update(set(threading.enumerate()) - before)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    item.stash[_threads_before] = set(threading.enumerate())
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """Fail the test that leaked a thread or an unclosed resource, rather than whichever test runs next."""
    result = yield
    leaked = _leaked_threads(item)
    gc.collect()  # an unclosed socket warns now, and warnings are errors
    gc.freeze()  # so that the next collection only visits what the next test allocates
    if leaked:
        pytest.fail(f"the test left threads running: {', '.join(leaked)}", pytrace=False)
    return result


def _leaked_threads(item):
    started = set(threading.enumerate()) - item.stash[_threads_before] - item.config.stash[_shared_threads]
    started = {thread for thread in started if thread.name != _timers.THREAD_NAME}  # it lasts as long as the process
    if started and tier_of(item) not in ("fast", "slow"):
        # Servers that tests share start a thread for each connection, so only the product's own can be attributed.
        started = {thread for thread in started if thread.name.startswith("trimtab")}
    for thread in started:
        thread.join(THREAD_EXIT_SECONDS)
    return sorted(thread.name for thread in started if thread.is_alive())
