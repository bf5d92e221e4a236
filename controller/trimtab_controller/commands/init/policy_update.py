"""Write the choices of a later run into an existing policy file, and keep the user's other edits."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from trimtab_common.errors import ConfigError
from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import load_files
from trimtab_controller.commands.init.choice_flags import Choices, merge_slo


def update_policy(path: Path, generated: str, choices: Choices) -> str:
    """Return the text of the file with the choices. `generated` is the policy that would be written if it were new.

    Raises:
        ConfigError: the file cannot be read or edited, or would be invalid.
    """
    reason = "its layout is too different from the generated one"
    with suppress(OSError, UnicodeError, yaml.YAMLError, LookupError, TypeError, AttributeError):
        text = path.read_text("utf-8")
        expected = yaml.safe_load(text)
        for (*parents, name), value in _list_changes(expected["spec"], yaml.safe_load(generated)["spec"], choices):
            section = expected["spec"][parents[0]] if parents else expected["spec"]
            if section.get(name) != value:
                section[name] = value
                if parents and _find_node(text, ("spec", *parents)).flow_style:
                    text = _set_field(text, ("spec",), parents[0], section)
                else:
                    text = _set_field(text, ("spec", *parents), name, value)
        if yaml.safe_load(text) == expected:
            faults = load_files([PolicyFile(path.name, text.encode())]).faults
            # A GPU pool is defined in another file.
            reason = "; ".join(fault.message for fault in faults if "gpuPool" not in fault.field)
            if not reason:
                return text
    raise ConfigError(f"cannot update {path}: {reason}. Edit it yourself, or delete it and run init again")


def _list_changes(
    spec: dict[str, Any], generated: dict[str, Any], choices: Choices
) -> list[tuple[tuple[str, ...], object]]:
    """Return the path below `spec` and the value of each field that the choices set."""
    changes: list[tuple[tuple[str, ...], object]] = []
    if choices.is_enforced:
        changes.append((("mode",), "enforce"))
    if choices.slo:
        changes.append((("slo",), merge_slo(spec.get("slo") or {}, choices.slo)))
    if choices.replicas is not None and spec.get("scaling") is None:
        changes.append((("scaling",), generated["scaling"]))
    elif choices.replicas is not None:
        names = [name for name in ("minReplicas", "maxReplicas") if name in generated["scaling"]]
        changes += [(("scaling", name), generated["scaling"][name]) for name in names]
    return changes


def _set_field(text: str, parents: tuple[str, ...], name: str, value: object) -> str:
    """Replace the lines of a field in a block mapping, with their comments, or add the field at the mapping's end."""
    mapping = _find_node(text, parents)
    indent = " " * mapping.value[0][0].start_mark.column
    flow_style = None if isinstance(value, dict) else False  # None puts only the innermost mappings on one line
    field = yaml.safe_dump({name: value}, default_flow_style=flow_style, sort_keys=False)
    lines = re.findall(r".*\n", text if text.endswith("\n") else f"{text}\n")
    start = end = _last_line(mapping) + 1
    for key, child in mapping.value:
        if key.value == name:
            start, end = key.start_mark.line, _last_line(child) + 1
    lines[start:end] = [f"{indent}{line}\n" for line in field.splitlines()]
    return "".join(lines)


def _find_node(text: str, path: tuple[str, ...]) -> Any:
    """Return the YAML node at a path; raise `KeyError` if there is none."""
    node: Any = yaml.compose(text, yaml.SafeLoader)
    for name in path:
        node = {key.value: child for key, child in node.value}[name]
    return node


def _last_line(node: yaml.Node) -> int:
    """Return the line of a node's last value. A block's own end mark lies after the comments that follow it."""
    while isinstance(node, yaml.CollectionNode) and not node.flow_style:
        node = node.value[-1][1] if isinstance(node, yaml.MappingNode) else node.value[-1]
    return int(node.end_mark.line)
