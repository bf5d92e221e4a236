"""Job behaviours and their permitted outcomes. Standard library only, because both releases import this."""

import asyncio
import json
import random
import sys
from concurrent.futures import CancelledError
from dataclasses import asdict, dataclass
from datetime import timedelta

DONE, DEAD, EXPIRED, CANCELLED = "done", "dead", "expired", "cancelled"
ATTEMPTS = 3
TIMEOUT_SECONDS, HANG_SECONDS = 3.0, 6.0
"""Of the workers, and for how long a handler that hangs does so: nothing is left running for ever."""


class PanicException(BaseException):
    """As a library in Rust raises it."""


class Unspeakable(Exception):
    def __str__(self):
        raise PanicException("no text")


class Odd(Exception):
    """Takes more arguments than it passes on."""

    def __init__(self, one, two):
        super().__init__()
        self.cycle = (self, one, two)


ERRORS = {
    "ValueError": lambda: ValueError("malformed"),
    "ConnectionError": lambda: ConnectionError("refused"),
    "TimeoutError": lambda: TimeoutError("upstream"),
    "MemoryError": MemoryError,
    "RecursionError": RecursionError,
    "StopIteration": StopIteration,
    "group": lambda: ExceptionGroup("several", [ValueError(), OSError()]),
    "odd": lambda: Odd(1, 2),
    "long": lambda: ValueError("x" * 100_000),
    "binary": lambda: ValueError("\ud800\n\r\x00:"),
}
WILD_ERRORS = {
    "panic": lambda: PanicException("index out of bounds"),
    "GeneratorExit": GeneratorExit,
    "unspeakable": Unspeakable,
    "asyncio cancel": asyncio.CancelledError,
    "future cancel": CancelledError,
}
"""No `Exception`, or one that cannot be told."""
PAUSES = {
    "text": "0.05",
    "word": "soon",
    "bytes": b"0.05",
    "never": float("inf"),
    "no number": float("nan"),
    "before": -3,
    "timedelta": timedelta(milliseconds=50),
    "date": "Tue, 22 Dec 2020 20:00:00 GMT",
    "list": [1],
    "none": None,
}

KINDS = {
    # what it does: (how often of a hundred, how it may end)
    "return": (52, DONE),
    "return nothing": (3, DONE),
    "fail once": (9, DONE),
    "fail": (4, DEAD),
    "wild once": (6, DONE),
    "wild": (2, DEAD),
    "exit once": (3, DONE),
    "retry": (8, DONE),
    "reject": (3, DEAD),
    "wrong result": (2, DEAD),
    "hang once": (2, DONE),
    "forget once": (3, DONE),
    "long": (3, DONE),
}
SLOW = ("hang once", "forget once", "long")
"""They hold their place for seconds: with many of them, a long run would only wait."""


@dataclass
class Work:
    """One job: its payload, and what its producer does with it beside."""

    name: str
    kind: str
    how: str = ""
    milliseconds: int = 0
    deadline: float | None = None
    cancel_after: float | None = None

    def payload(self):
        return json.dumps(asdict(self)).encode()

    @property
    def ends(self):
        """The ends that are right."""
        may = {KINDS[self.kind][1]}
        return may | ({EXPIRED} if self.deadline else set()) | ({CANCELLED} if self.cancel_after is not None else set())

    @property
    def result(self):
        return b"" if self.kind == "return nothing" else f"{self.name} done".encode()


def read(payload):
    return Work(**json.loads(payload))


def generate(chance: random.Random, name: str, slow: float) -> Work:
    """Draw a job, deterministically for a given generator. `slow` scales the usual share of slow jobs."""
    (kind,) = chance.choices(
        list(KINDS), [share * (slow if kind in SLOW else 1.0) for kind, (share, _) in KINDS.items()]
    )
    choices = {"fail": ERRORS, "fail once": ERRORS, "wild": WILD_ERRORS, "wild once": WILD_ERRORS, "retry": PAUSES}
    how = chance.choice(sorted(choices[kind])) if kind in choices else ""
    milliseconds = chance.choice([0, 0, 0, 1, 5, 20]) if kind != "long" else chance.choice([200, 700])
    deadline = chance.choice([0.01, 0.3, 3.0, 60.0]) if chance.random() < 0.06 else None
    cancel_after = chance.choice([0.0, 0.0, 0.1, 1.0]) if chance.random() < 0.05 else None
    return Work(name, kind, how, milliseconds, deadline, cancel_after)


def act(work: Work, attempt: int, *, is_plain: bool, retry, reject):
    """End as the job says, after its time has passed. Returns the result, or raises.

    Args:
        is_plain: raise only plain exceptions, which a user's own loop catches.
        retry, reject: the release's own `Retry` and `Reject`.
    """
    fails_once = attempt == 1 and work.kind in {"fail once", "wild once", "exit once"}
    if is_plain and (fails_once or work.kind in {"fail", "wild", "wrong result"}):
        raise ValueError(work.how)
    if work.kind == "fail" or (fails_once and work.kind == "fail once"):
        error = ERRORS[work.how]()
        raise error
    if work.kind == "wild" or (fails_once and work.kind == "wild once"):
        error = WILD_ERRORS[work.how]()
        raise error
    if fails_once:
        sys.exit(3)
    if work.kind == "retry" and attempt == 1:
        raise retry("busy", after_seconds=0.05 if is_plain else PAUSES[work.how])
    if work.kind == "reject":
        raise reject("never")
    if work.kind == "wrong result":
        return "no bytes"
    return None if work.kind == "return nothing" else work.result
