"""Where a route has its list of inputs and its list of outputs. This module is pure."""

from dataclasses import dataclass

from trimtab_gateway.profiles.patterns import RoutePattern

DEFAULT_SHARED_KEYS = ("model", "object", "id", "created", "model_name", "model_version")


@dataclass(frozen=True, slots=True, eq=False)
class CombineRule:
    """How several requests become one, and how its response is divided.

    Attributes:
        input_keys: the keys that lead to the list of inputs.
        output_key: the top-level field with one output for each input; empty if the response is that list.
        is_text: whether only strings are combined, and a lone string is one input.
        index_key: the field that numbers each output; empty if there is none.
        usage_keys: the top-level counts, or objects of counts, that are divided among the members.
        shared_keys: the other top-level fields that every member may see. With any further one, each goes alone.
        unless_keys: a request that has any of these paths of keys goes alone.
        row_number_keys: lead to a table's index, which a call leaves out; empty if there is none.
    """

    patterns: tuple[RoutePattern, ...]
    input_keys: tuple[str, ...]
    output_key: str
    is_text: bool
    index_key: str
    usage_keys: tuple[str, ...]
    shared_keys: frozenset[str]
    unless_keys: tuple[tuple[str, ...], ...]
    row_number_keys: tuple[str, ...] = ()

    def matches(self, path: str) -> bool:
        """Return whether it applies to a POST with a normalized path."""
        return any(pattern.match("POST", path) is not None for pattern in self.patterns)
