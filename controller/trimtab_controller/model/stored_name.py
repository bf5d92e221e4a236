"""Pin the name under which a state field is stored in Redis."""

from typing import Any

from pydantic import Field


def stored_as(name: str) -> Any:
    """Return `Annotated` metadata that keeps a field's stored name when the field is renamed.

    Without it, the next release would not find the field in stored documents, and would drop what was learned.
    """
    return Field(alias=name)
