"""Logging setup: JSON lines or console text, for both structlog and standard library loggers."""

import logging
import sys
from typing import TextIO

import structlog
from structlog.typing import EventDict, Processor, WrappedLogger

from trimtab_common.terminal import printable

NOISY_LOGGERS = ("apscheduler", "urllib3", "kubernetes", "requests", "httpx", "hpack")
"""Libraries that log every call. Only their errors are kept."""


def configure(log_format: str, log_level: str, stream: TextIO | None = None) -> None:
    """Set up logging for the process, on standard output unless `stream` is given.

    Args:
        log_format: `json`, `console`, or `auto`: console on a terminal, else JSON.
        log_level: the least severe level to log.
    """
    stream = stream or sys.stdout
    terminal = stream.isatty()
    if log_format == "auto":
        log_format = "console" if terminal else "json"
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="ts"),
        structlog.stdlib.add_log_level,
        structlog.processors.StackInfoRenderer(),
    ]
    # With `rich` installed, the default formatter prints local variables, which may hold secrets.
    console = structlog.dev.ConsoleRenderer(
        colors=terminal, timestamp_key="ts", sort_keys=False, exception_formatter=structlog.dev.plain_traceback
    )
    tail: list[Processor] = (
        [_simplify_for_console, console]
        if log_format == "console"
        else [
            structlog.processors.format_exc_info,
            _order_keys,
            structlog.processors.JSONRenderer(ensure_ascii=False, default=str),
            lambda _logger, _method, line: printable(str(line)),
        ]
    )
    structlog.configure(
        processors=[*shared, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=False,
    )
    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=shared, processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *tail]
    )
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter)
    root = logging.getLogger()
    root.handlers = [handler]
    root.setLevel(log_level.upper())
    for name in NOISY_LOGGERS:
        logging.getLogger(name).setLevel(logging.ERROR)


def _simplify_for_console(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Prepare a log event for the console: condense a decision's details, and escape unprintable characters."""
    if "sentence" in event:
        done = "; ".join(f"{one['actuator']} {one['result']}: {one['detail']}" for one in event.get("outcomes", ()))
        event = {key: value for key, value in event.items() if key not in {"changes", "holds", "outcomes"}}
        event |= {"outcomes": done} if done else {}
    return {key: printable(value) if isinstance(value, str) else value for key, value in event.items()}


def _order_keys(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Move the timestamp, level, event, policy and sentence to the front of a log event."""
    first = {key: event[key] for key in ("ts", "level", "event", "policy", "sentence") if key in event}
    return {**first, **{key: value for key, value in event.items() if key not in first}}
