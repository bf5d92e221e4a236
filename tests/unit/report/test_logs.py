"""JSON and text log formats."""

import io
import json
import logging

import pytest
import structlog

from trimtab_common.logs import configure


@pytest.fixture(autouse=True)
def _restore():
    root = logging.getLogger()
    handlers, level = root.handlers, root.level
    yield
    root.handlers = handlers
    root.setLevel(level)  # the attribute alone leaves what loggers remember of it
    structlog.reset_defaults()


def test_json_log_is_one_object_per_line_with_leading_keys_first():
    stream = io.StringIO()
    configure("json", "info", stream)
    log = structlog.get_logger("trimtab")
    log.debug("too quiet")
    log.info("decision", changes=[{"field": "limit"}], policy="models/a", sentence="limit 40 -> 28\nsecond line")
    logging.getLogger("some.library").warning("from %s", "elsewhere")
    first, second = (json.loads(line) for line in stream.getvalue().splitlines())
    assert list(first) == ["ts", "level", "event", "policy", "sentence", "changes"]
    assert (second["level"], second["event"]) == ("warning", "from elsewhere")


def test_traceback_stays_within_one_json_line():
    stream = io.StringIO()
    configure("json", "info", stream)
    structlog.get_logger("trimtab").error("bug", exc_info=ValueError("x"))
    (line,) = stream.getvalue().splitlines()
    assert "ValueError: x" in json.loads(line)["exception"]


def test_text_log_has_no_colours_without_a_terminal():
    stream = io.StringIO()
    configure("console", "info", stream)
    structlog.get_logger("trimtab").info("started", version="1")
    assert "\x1b[" not in stream.getvalue()
    assert "version=1" in stream.getvalue()


def test_terminal_log_shows_a_decision_as_one_sentence():
    stream = io.StringIO()
    configure("console", "info", stream)
    change = {"field": "limit", "before": 8, "after": 6}
    outcomes = [{"actuator": "publish", "result": "done", "detail": "seq 7"}]
    structlog.get_logger().info("decision", sentence="limit 8 -> 6", changes=[change], holds=[], outcomes=outcomes)
    (line,) = stream.getvalue().splitlines()
    assert "limit 8 -> 6" in line
    assert "publish done: seq 7" in line
    assert "{" not in line


@pytest.mark.parametrize("log_format", ["console", "json"])
def test_a_traceback_shows_no_local_variables(log_format):
    def sign(secret):
        raise ValueError(len(secret))

    stream = io.StringIO()
    configure(log_format, "info", stream)
    try:
        sign("hidden".upper())
    except ValueError:
        logging.getLogger("gateway").exception("cannot sign")
    assert "ValueError: 6" in stream.getvalue()
    assert "HIDDEN" not in stream.getvalue()
