"""The limit on the log of an outage: at most five lines a minute, after its first minute."""

import contextlib
import logging


@contextlib.contextmanager
def record_lines(caplog, monotonic):
    """Yield a list that gets the time and text of each line at the default level, with those of libraries."""
    lines = []

    def record(entry):
        lines.extend((monotonic(), text) for text in caplog.handler.format(entry).splitlines())
        return True

    caplog.set_level(logging.INFO)
    caplog.handler.addFilter(record)
    try:
        yield lines
    finally:
        caplog.handler.removeFilter(record)


def assert_logged_quietly(lines, started_at):
    """Assert that the (time, text) pairs report an outage, and keep to the limit in every window of a minute."""
    assert any(at >= started_at for at, _ in lines), "the outage was not logged"
    later = [(at, text) for at, text in lines if at >= started_at + 60]
    for start, _ in later:
        window = [text for at, text in later if start <= at < start + 60]
        assert len(window) <= 5, window
