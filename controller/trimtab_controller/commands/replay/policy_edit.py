"""`trimtab replay --write`: changing one value in a policy file, and no other byte."""

import json
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import mkstemp

import yaml

from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import LoadedPolicy, load_files
from trimtab_common.policy.yaml import read_documents
from trimtab_controller.replay.suggest import RANGE_ENDS, ScalingChange


class PolicyEditError(Exception):
    """A change could not be written. The file is as it was, and the message says what to do instead."""


def apply_change(item: LoadedPolicy, change: ScalingChange) -> str:
    """Write a change to the policy's file atomically, and return the place as `file:line`.

    The new text is loaded first, and must differ from the old one in nothing but this value.

    Raises:
        PolicyEditError: the file cannot be read or written, has changed since, or cannot be edited safely.
    """
    path = Path(item.file)
    advice = f"set `{format_setting(change)}` in spec.scaling yourself"
    try:
        text = path.read_bytes().decode("utf-8")
        current = _load_policy(text, item.policy.key)
        if current is None or current.policy.spec.scaling != item.policy.spec.scaling:
            raise PolicyEditError(f"{path} no longer has the policy that was backtested; {advice}")
        edits = _candidate_edits(text, current.source.document.line, change)
        edited = next((candidate for candidate in edits if _has_only_change(text, candidate, current, change)), None)
        if edited is None:
            raise PolicyEditError(f"{path}: editing this one value would affect or invalidate others; {advice}")
        _replace_atomically(path, edited.encode("utf-8"))
    except UnicodeDecodeError as error:
        raise PolicyEditError(f"{path}: only UTF-8 files are edited; {advice}") from error
    except (OSError, yaml.YAMLError) as error:
        raise PolicyEditError(f"{path}: {getattr(error, 'strerror', None) or 'not valid YAML'}; {advice}") from error
    changed = _load_policy(edited, item.policy.key) or current
    return f"{path}:{changed.source.document.line_of(('spec', 'scaling', change.field))}"


def format_setting(change: ScalingChange) -> str:
    """Format a change as one line of YAML, such as `maxReplicas: 5`."""
    value = _format_value(change.after)
    return f"{change.field}: [{value}]" if change.field == "schedules" else f"{change.field}: {value}"


def _format_value(value: object) -> str:
    """Format a number or a schedule in YAML's flow style. Times are quoted, as YAML 1.1 reads them as numbers."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {_format_value(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_format_value, value))}]"
    return json.dumps(value) if ":" in str(value) else str(value)


def _load_policy(text: str, key: str) -> LoadedPolicy | None:
    """Return the policy with this key if the text has a valid one."""
    policies = load_files([PolicyFile("", text.encode("utf-8"))]).policies
    return next((item for item in policies if item.policy.key == key), None)


def _has_only_change(text: str, edited: str, current: LoadedPolicy, change: ScalingChange) -> bool:
    """Return whether the edited text has the changed policy, and all other documents as they were."""
    policy = current.policy
    changed = _load_policy(edited, policy.key)
    if changed is None or policy.spec.scaling is None:
        return False
    expected_spec = policy.spec.model_copy(update={"scaling": change.apply(policy.spec.scaling)})
    if changed.policy != policy.model_copy(update={"spec": expected_spec}):
        return False
    line = current.source.document.line
    before, after = (read_documents(version.encode("utf-8"), "")[0] for version in (text, edited))
    return [one.value for one in before if one.line != line] == [one.value for one in after if one.line != line]


def _candidate_edits(text: str, document_line: int, change: ScalingChange) -> Iterator[str]:
    """Yield versions of the text with the change made in the document that begins on a line, best first."""
    roots = yaml.compose_all(text, yaml.SafeLoader)
    root = next((node for node in roots if node.start_mark.line + 1 == document_line), None)
    scaling = _child(_child(root, "spec"), "scaling")
    if not isinstance(scaling, yaml.MappingNode):
        return
    node = _child(scaling, change.field)
    if isinstance(node, yaml.MappingNode):
        node = _child(node, RANGE_ENDS.get(change.field, ""))
    if node is None:
        yield from _with_new_field(text, scaling, format_setting(change))
    elif isinstance(node, yaml.SequenceNode):
        yield _with_first_item(text, node, _format_value(change.after))
    elif (start := text.rfind(node.value, node.start_mark.index, node.end_mark.index)) >= 0:  # keeps any quotes
        yield f"{text[:start]}{change.after}{text[start + len(node.value) :]}"


def _child(node: yaml.Node | None, name: str) -> yaml.Node | None:
    """Return the value of a mapping's field, or None if there is no such mapping or field."""
    fields = node.value if isinstance(node, yaml.MappingNode) else ()
    return next((value for key, value in fields if key.value == name), None)


def _with_new_field(text: str, mapping: yaml.MappingNode, setting: str) -> Iterator[str]:
    """Yield the text with a field added after a mapping's last line, and then with it added before the first field."""
    first_key = mapping.value[0][0].start_mark
    separator = ", " if mapping.flow_style else _line_break(text) + " " * first_key.column
    if not mapping.flow_style:
        last_value_end = _end_index(mapping)
        line_end = last_value_end + len(re.split(r"[\r\n]", text[last_value_end:], maxsplit=1)[0])
        yield f"{text[:line_end]}{separator}{setting}{text[line_end:]}"
    yield f"{text[: first_key.index]}{setting}{separator}{text[first_key.index :]}"


def _with_first_item(text: str, sequence: yaml.SequenceNode, item: str) -> str:
    """Return the text with an item added at the beginning of a list."""
    start = sequence.start_mark
    if not sequence.flow_style:
        return f"{text[: start.index]}- {item}{_line_break(text)}{' ' * start.column}{text[start.index :]}"
    inside = text.index("[", start.index) + 1
    return f"{text[:inside]}{item}{', ' if sequence.value else ''}{text[inside:]}"


def _end_index(node: yaml.Node) -> int:
    """Return where a node's last value ends. A block's own end mark lies after the comments that follow it."""
    while isinstance(node, yaml.CollectionNode) and not node.flow_style:
        node = node.value[-1][1] if isinstance(node, yaml.MappingNode) else node.value[-1]
    return int(node.end_mark.index)


def _line_break(text: str) -> str:
    """Return the line break that the text uses."""
    match = re.search(r"\r\n|\r|\n", text)
    return match[0] if match else "\n"


def _replace_atomically(path: Path, data: bytes) -> None:
    """Replace a file's contents in one step, keeping its permissions, its owner and any symbolic link to it."""
    target = path.resolve()
    target.open("r+b").close()  # renaming would replace even a file that may not be written
    descriptor, name = mkstemp(prefix=".trimtab-", dir=target.parent)
    temporary = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        shutil.copymode(target, temporary)
        with suppress(PermissionError):  # only root may give a file to someone else
            shutil.chown(temporary, target.stat().st_uid, target.stat().st_gid)
        temporary.replace(target)
    finally:
        temporary.unlink(missing_ok=True)
