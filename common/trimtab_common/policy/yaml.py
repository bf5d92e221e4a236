"""YAML parsing for policy files, with YAML 1.2 scalars and the line number of every field."""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import yaml

from trimtab_common.decoding import decode_text
from trimtab_common.errors import DeprecatedUsage, Fault
from trimtab_common.policy.lookalikes import describe_lookalike, find_lookalike_before

type Path = tuple[str | int, ...]

_TAG = "tag:yaml.org,2002:"

MAX_BYTES = 1_048_576
"""The size limit of a policy file, which is that of a ConfigMap."""
MAX_DEPTH = 40
MAX_VALUES = 20_000
"""The limit on values after alias expansion, which stops nested aliases from exhausting memory."""


class _Loader(yaml.SafeLoader):
    """A loader that keeps `on`, `012`, `1:30` and `2026-12-24` as strings, unlike YAML 1.1."""


_Loader.yaml_implicit_resolvers = {}
for _kind, _pattern, _first in (
    ("null", r"~|null|Null|NULL|", ["~", "n", "N", ""]),
    ("bool", r"true|True|TRUE|false|False|FALSE", list("tTfF")),
    ("int", r"[-+]?(0|[1-9][0-9]{0,17})", list("-+0123456789")),
    ("float", r"[-+]?(0|[1-9][0-9]{0,17})(\.[0-9]{0,30})?([eE][-+]?[0-9]{1,2})?", list("-+0123456789")),
):
    _Loader.add_implicit_resolver(_TAG + _kind, re.compile(f"^(?:{_pattern})$"), _first)

_PARSE_ERRORS = (yaml.YAMLError, ValueError, OverflowError, RecursionError, IndexError, TypeError)
"""What PyYAML raises on some input: its own errors, and those of `chr` and `int` on absurd escapes and versions."""


@dataclass(frozen=True, slots=True)
class Document:
    """One parsed YAML document, with source positions.

    Args:
        value: the content, as mappings, lists, strings, numbers, booleans and None.
        lines: the 1-based line of each field and list item, by path.
        empty: the paths of fields that are blank, as opposed to an explicit `null`.
        faulty: the paths that already have an error.
        faults: those errors.
        warnings: uses of syntax that is accepted but not part of YAML 1.2.
        literals: the source text of numbers and booleans, for fields that expect text: `1.10` is not `1.1`.
        lookalikes: the line and description of a look-alike character in a field's name or value.
    """

    value: Any
    line: int
    lines: Mapping[Path, int]
    empty: frozenset[Path] = frozenset()
    faulty: frozenset[Path] = frozenset()
    faults: tuple[Fault, ...] = ()
    warnings: tuple[Fault, ...] = ()
    literals: Mapping[Path, str] = field(default_factory=dict)
    lookalikes: Mapping[Path, tuple[int, str]] = field(default_factory=dict)

    def line_of(self, path: Path) -> int:
        """Return the line number of a field, or of its nearest existing parent."""
        for length in range(len(path), 0, -1):
            if path[:length] in self.lines:
                return self.lines[path[:length]]
        return self.line


def one_line_text(text: str, limit: int = 60) -> str:
    """Escape control characters and truncate the text, so that it fits in a one-line message."""
    safe = text if text.isprintable() else json.dumps(text)[1:-1]
    return safe if len(safe) <= limit else safe[: limit - 3] + "..."


def dotted(path: Path) -> str:
    """Format a field path as one line, such as `spec.scaling.cpu.between[0]`."""
    text = ""
    for step in path:
        text += f"[{step}]" if isinstance(step, int) else f".{one_line_text(step)}"
    return text.removeprefix(".")


def read_documents(data: bytes, file: str) -> tuple[tuple[Document, ...], tuple[Fault, ...]]:
    """Parse a file's non-empty YAML documents; return them with all errors. No input makes it raise."""
    text, fault = _decode(data, file)
    if fault is not None:
        return (), (fault,)
    documents: list[Document] = []
    faults: list[Fault] = []
    try:
        for loader, node in _document_nodes(text):
            builder = _Builder(file, loader)
            value = builder.build(node)
            faults += builder.faults
            documents.append(builder.document(value, node.start_mark.line + 1))
    except _LimitExceededError as error:
        faults.append(Fault(file, error.line, "", str(error)))
    except _PARSE_ERRORS as error:
        faults.append(_syntax_fault(error, text, file))
    return tuple(documents), tuple(faults)


def _decode(data: bytes, file: str) -> tuple[str, Fault | None]:
    """Decode a file; return the text, or an error if the file is too large or in an unsupported encoding."""
    if len(data) > MAX_BYTES:
        return "", Fault(file, 1, "", f"the file is larger than {MAX_BYTES} bytes, more than a ConfigMap holds")
    try:
        return decode_text(data), None
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        return "", Fault(file, line, "", f"the file is not UTF-8 text (byte 0x{error.object[error.start]:02x})")


def _document_nodes(text: str) -> Iterator[tuple[_Loader, yaml.Node]]:
    """Yield the root node of each non-empty YAML document, together with the loader."""
    loader = _Loader(text)
    try:
        while loader.check_node():
            node = loader.get_node()
            if node is not None and not _is_blank(node):
                yield loader, node
    finally:
        loader.dispose()


def _is_blank(node: yaml.Node) -> bool:
    """Return whether a node is an empty unquoted scalar, as after a bare `key:`."""
    return isinstance(node, yaml.ScalarNode) and node.style is None and node.value == ""


def _is_merge(key: yaml.Node) -> bool:
    """Return whether a mapping key is YAML's merge key, `<<`."""
    return isinstance(key, yaml.ScalarNode) and key.value == "<<" and key.style is None


def _syntax_fault(error: BaseException, text: str, file: str) -> Fault:
    """Convert an exception from the YAML parser into an error with a line number and a readable message."""
    if isinstance(error, RecursionError):
        return Fault(file, 1, "", f"nested deeper than {MAX_DEPTH} levels")
    if isinstance(error, yaml.reader.ReaderError):
        line = text.count("\n", 0, error.position) + 1
        return Fault(file, line, "", f"the character U+{_codepoint(error.character):04X} is not allowed in YAML")
    if isinstance(error, yaml.MarkedYAMLError):
        mark = error.problem_mark or error.context_mark
        problem = " ".join((error.problem or error.context or "cannot be read").split())
        if "'\\t'" in problem:
            problem = "a tab cannot indent YAML; use spaces"
        line = mark.line + 1 if mark else 1
        if lookalike := find_lookalike_before(text, line):
            return Fault(
                file, lookalike[0], "", f"not valid YAML: {lookalike[1]} (line {line}: {one_line_text(problem, 120)})"
            )
        return Fault(file, line, "", f"not valid YAML: {one_line_text(problem, 120)}")
    return Fault(file, 1, "", f"not valid YAML: {one_line_text(str(error), 120)}")


def _codepoint(character: object) -> int:
    """Return the Unicode code point of a character that PyYAML reports as either an integer or a string."""
    return character if isinstance(character, int) else ord(str(character)[:1] or "\0")


class _LimitExceededError(Exception):
    """A document is nested too deeply or has too many values."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(message)
        self.line = line


@dataclass(slots=True)
class _Builder:
    """A converter of one document's YAML nodes into values, which also collects line numbers and errors."""

    file: str
    loader: _Loader
    lines: dict[Path, int] = field(default_factory=dict)
    empty: set[Path] = field(default_factory=set)
    faulty: set[Path] = field(default_factory=set)
    faults: list[Fault] = field(default_factory=list)
    warnings: list[Fault] = field(default_factory=list)
    literals: dict[Path, str] = field(default_factory=dict)
    lookalikes: dict[Path, tuple[int, str]] = field(default_factory=dict)
    values: int = 0

    def document(self, value: Any, line: int) -> Document:
        """Combine the built value with everything that was collected about it."""
        return Document(
            value,
            line,
            self.lines,
            empty=frozenset(self.empty),
            faulty=frozenset(self.faulty),
            faults=tuple(self.faults),
            warnings=tuple(self.warnings),
            literals=self.literals,
            lookalikes=self.lookalikes,
        )

    def _note_lookalike(self, node: yaml.ScalarNode, path: Path) -> None:
        """Record the first look-alike Unicode character in a scalar, for later error messages about that field."""
        if description := describe_lookalike(node.value):
            self.lookalikes.setdefault(path, (node.start_mark.line + 1, description))

    def _count_node(self, node: yaml.Node, depth: int) -> None:
        """Count a node, and raise if the document exceeds the limit on depth or on the number of values."""
        self.values += 1
        if depth > MAX_DEPTH:
            raise _LimitExceededError(node.start_mark.line + 1, f"nested deeper than {MAX_DEPTH} levels")
        if self.values > MAX_VALUES:
            raise _LimitExceededError(
                node.start_mark.line + 1, f"more than {MAX_VALUES} values (with every alias expanded)"
            )

    def build(self, node: yaml.Node, path: Path = (), depth: int = 0) -> Any:
        """Recursively convert a YAML node to a Python value, recording lines and errors along the way."""
        self._count_node(node, depth)
        if isinstance(node, yaml.MappingNode) and node.tag == f"{_TAG}map":
            return self._mapping(node, path, depth)
        if isinstance(node, yaml.SequenceNode) and node.tag == f"{_TAG}seq":
            self.lines.update({(*path, index): item.start_mark.line + 1 for index, item in enumerate(node.value)})
            return [self.build(item, (*path, index), depth + 1) for index, item in enumerate(node.value)]
        if not isinstance(node, yaml.ScalarNode) or node.tag.removeprefix(_TAG) not in {
            "null",
            "bool",
            "int",
            "float",
            "str",
        }:
            self._fault(
                node, path, f"the tag {one_line_text(node.tag.replace(_TAG, '!!'))} is not supported; leave it out"
            )
            return None
        if _is_blank(node):
            self.empty.add(path)
        if any("\ud800" <= character <= "\udfff" for character in node.value):
            self._fault(node, path, "contains an unpaired surrogate, which is not a valid character")
            return None
        self._note_lookalike(node, path)
        value = self.loader.construct_object(node)
        if isinstance(value, int | float):
            self.literals[path] = node.value
        return value

    def _mapping(self, node: yaml.MappingNode, path: Path, depth: int) -> dict[str, Any]:
        """Convert a mapping node to a dict, reporting invalid and duplicate keys."""
        result: dict[str, Any] = {}
        for key_node, value_node, merged in self._fields(node, path, depth):
            if not isinstance(key_node, yaml.ScalarNode) or not key_node.value.isprintable():
                lookalike = describe_lookalike(key_node.value) if isinstance(key_node, yaml.ScalarNode) else None
                self._fault(key_node, path, lookalike or "a field name must be text on one line")
                continue
            key = str(key_node.value)
            if key not in result:
                self._note_lookalike(key_node, (*path, key))
                self.lines[(*path, key)] = key_node.start_mark.line + 1
                result[key] = self.build(value_node, (*path, key), depth + 1)
            elif not merged:
                self._fault(key_node, (*path, key), f"given twice; the first one is on line {self.lines[(*path, key)]}")
        return result

    def _fields(
        self, node: yaml.MappingNode, path: Path, depth: int, *, merged: bool = False
    ) -> Iterator[tuple[yaml.Node, yaml.Node, bool]]:
        """Yield (key, value, is merged) for a mapping's own fields, then for those merged into it with `<<`."""
        sources: list[yaml.Node] = []
        for key, value in node.value:
            if merged:
                self._count_node(key, depth)
            if not _is_merge(key):
                yield key, value, merged
                continue
            message = "write the fields of `<<` here; YAML 1.2 has no merges"
            self.warnings.append(DeprecatedUsage(self.file, key.start_mark.line + 1, dotted((*path, "<<")), message))
            sources += value.value if isinstance(value, yaml.SequenceNode) else [value]
        for source in sources:
            if isinstance(source, yaml.MappingNode):
                yield from self._fields(source, path, depth + 1, merged=True)
            else:
                self._fault(source, path, "`<<` merges mappings only")

    def _fault(self, node: yaml.Node, path: Path, message: str) -> None:
        """Record an error at a node's line, and mark the path as having one."""
        self.faulty.add(path)
        self.faults.append(Fault(self.file, node.start_mark.line + 1, dotted(path), message))
