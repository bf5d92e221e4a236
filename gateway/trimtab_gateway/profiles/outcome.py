"""How a server's JSON shows whether its work was done. This module is pure."""

import json
import re
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple
from urllib.parse import quote

PLACEHOLDER = re.compile(r"\{([^{}]*)\}")


class WorkState(Enum):
    """What a document says about a prediction or a task."""

    ABSENT = auto()
    UNFINISHED = auto()
    SUCCEEDED = auto()
    FAILED = auto()
    CANCELLED = auto()


class OutcomeRules(NamedTuple):
    """A route's `outcome`. `schema.Outcome` describes the fields, and the values are as `as_text` returns them."""

    field: str
    succeeded: Sequence[str] = ()
    failed: Sequence[str] = ()
    cancelled: Sequence[str] = ()
    error: str = ""
    path: str = ""
    queue_path: str = ""

    def read_task_id(self, submission: Mapping[str, object]) -> str:
        """Return the id in a submission's response; empty if it has none, or the route has no status page."""
        placeholder = PLACEHOLDER.search(self.path)
        task_id = submission.get(placeholder[1]) if placeholder else None
        return str(task_id) if type(task_id) in (str, int) else ""

    def status_path(self, task_id: str) -> str:
        """Return the path and query of a task's status page."""
        return PLACEHOLDER.sub(quote(task_id, safe="", errors="replace"), self.path)

    def read_state(self, document: object, task_id: str = "") -> WorkState:
        """Return the state in a response or a status page."""
        value = _find_value(document, self.field, task_id)
        if value is None:
            return WorkState.ABSENT
        text = as_text(value)
        if text in self.succeeded:
            return WorkState.SUCCEEDED
        if text in self.cancelled:
            return WorkState.CANCELLED
        has_failed = text in self.failed if self.failed else bool(value)
        return WorkState.FAILED if has_failed else WorkState.UNFINISHED

    def read_error(self, document: object, task_id: str = "") -> str:
        """Return the server's description of a failure on one line; empty if it gives none."""
        value = _find_value(document, self.error, task_id) if self.error else None
        if not value:
            return ""
        text = value if isinstance(value, str) else json.dumps(value)
        return " ".join(text.encode(errors="replace").decode().split())


def as_text(value: object) -> str:
    """Return the form in which values are compared, so that neither case nor YAML's quotes matter."""
    return str(value).strip().lower()


def _find_value(document: object, key: str, task_id: str) -> object:
    """Return the value of a key such as `{id}.events.-1.text`; None if there is none."""
    for name in key.split("."):
        if isinstance(document, dict):
            document = document.get(task_id if PLACEHOLDER.fullmatch(name) else name)
        elif isinstance(document, list):
            try:
                document = document[int(name)]
            except ValueError, IndexError:
                return None
        else:
            return None
    return document
