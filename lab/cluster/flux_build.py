"""Model what Flux does to files before it applies them: the source artifact, and `postBuild` substitution."""

import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

OPT_OUT = "kustomize.toolkit.fluxcd.io/substitute"
"""The label or annotation whose value `disabled` exempts an object from substitution."""

_EXCLUDED = (".git", ".gitignore", ".github", "*.jpg", "*.jpeg", "*.gif", "*.png", "*.tar.gz", "*.zip")
"""The common names among those that source-controller leaves out by default."""
_EXPRESSION = re.compile(r"\$\$|\$\{(?P<body>[^}]*)(?P<brace>\}?)")
_VARIABLE = re.compile(r"(?P<name>\w+)(?:(?::[-=?+]|=)(?P<default>[^$\\]*))?")
"""Flux treats all these operators as a default value, including the shell's `:?`, whose text is an error message."""


class SubstitutionError(Exception):
    """An expression is malformed, or uses nesting or a string function, which this model lacks."""


def copy_artifact(repository: Path, artifact: Path) -> Path:
    """Copy a work tree as a GitRepository's artifact has it, without symbolic links; return the copy."""
    excluded_by_name = shutil.ignore_patterns(*_EXCLUDED)

    def list_excluded(folder: str, names: list[str]) -> set[str]:
        return excluded_by_name(folder, names) | {name for name in names if Path(folder, name).is_symlink()}

    shutil.copytree(repository, artifact, ignore=list_excluded)
    return artifact


def substitute(manifest: dict[str, Any], variables: Mapping[str, str]) -> dict[str, Any]:
    """Return an object as a Kustomization with these `postBuild` variables applies it.

    One variable is enough for Flux to rewrite every expression in the object's YAML, including embedded files.
    """
    marks = [manifest["metadata"].get(field) or {} for field in ("labels", "annotations")]
    if not variables or any(mark.get(OPT_OUT) == "disabled" for mark in marks):
        return manifest
    text = yaml.dump(manifest, Dumper=yaml.CSafeDumper, width=-1)  # a folded line could split an expression
    substituted: dict[str, Any] = yaml.load(expand(text, variables), yaml.CSafeLoader)
    return substituted


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace `${name}` by its value, its default or nothing, and `$$` by `$`. `$name` and `$(name)` stay."""

    def evaluate(expression: re.Match[str]) -> str:
        if expression[0] == "$$":
            return "$"
        variable = _VARIABLE.fullmatch(expression["body"])
        if variable is None or not expression["brace"]:
            raise SubstitutionError(f"cannot substitute {expression[0]}")
        return variables.get(variable["name"]) or variable["default"] or ""

    return _EXPRESSION.sub(evaluate, text)
