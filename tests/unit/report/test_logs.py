import io
import json
import logging

import pytest
import structlog

from trimtab_controller.report.logs import configure


@pytest.fixture(autouse=True)
def _restore():
    root = logging.getLogger()
    handlers, level = root.handlers, root.level
    yield
    root.handlers = handlers
    root.setLevel(level)  # the attribute alone leaves what loggers remember of it
    structlog.reset_defaults()


def test_json_is_one_object_a_line_with_the_first_keys_first():
    stream = io.StringIO()
    configure("json", "info", stream)
    log = structlog.get_logger("trimtab")
    log.debug("too quiet")
    log.info("decision", changes=[{"field": "limit"}], policy="models/a", sentence="limit 40 -> 28\nsecond line")
    logging.getLogger("some.library").warning("from %s", "elsewhere")
    first, second = (json.loads(line) for line in stream.getvalue().splitlines())
    assert list(first) == ["ts", "level", "event", "policy", "sentence", "changes"]
    assert (second["level"], second["event"]) == ("warning", "from elsewhere")


def test_a_traceback_stays_in_its_line():
    stream = io.StringIO()
    configure("json", "info", stream)
    structlog.get_logger("trimtab").error("bug", exc_info=ValueError("x"))
    (line,) = stream.getvalue().splitlines()
    assert "ValueError: x" in json.loads(line)["exception"]


def test_text_for_people_has_no_colours_off_a_terminal():
    stream = io.StringIO()
    configure("console", "info", stream)
    structlog.get_logger("trimtab").info("started", version="1")
    assert "\x1b[" not in stream.getvalue()
    assert "version=1" in stream.getvalue()


def test_on_a_terminal_a_decision_is_its_sentence():
    stream = io.StringIO()
    configure("console", "info", stream)
    change = {"field": "limit", "before": 8, "after": 6}
    outcomes = [{"actuator": "publish", "result": "done", "detail": "seq 7"}]
    structlog.get_logger().info("decision", sentence="limit 8 -> 6", changes=[change], holds=[], outcomes=outcomes)
    (line,) = stream.getvalue().splitlines()
    assert "limit 8 -> 6" in line
    assert "publish done: seq 7" in line
    assert "{" not in line
