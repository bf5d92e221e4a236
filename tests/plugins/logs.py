"""A command that runs in the tests' own process sets up its logging. Later tests would then hear no warning."""

import logging

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol():
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    try:
        return (yield)
    finally:
        root.handlers = handlers
        root.setLevel(level)  # the attribute alone leaves what loggers remember of it
