"""An argument parser whose errors quote no stray values, and whose abbreviations survive new flags."""

from __future__ import annotations

import argparse
import re
from typing import Any, NoReturn

from trimtab_common.settings import HIDDEN_VALUE, redact_url

NEWER_FLAGS = frozenset(
    {"--after", "--delete", "--no-id-affinity", "--pause", "--profiles", "--status", "--limit", "--list"}
)
"""Flags that share a prefix with one of an earlier release. That one keeps the abbreviations of both."""
_UNRECOGNIZED = "unrecognized arguments: "
_FLAG = re.compile(r"--[a-z][a-z_-]*|-[a-zA-Z]")
_STRAY_VALUE = re.compile(
    r"(?<=^ambiguous option: )([^=]*=).*(?= could match )"
    r"|(?<=^argument COMMAND: invalid choice: ).*(?= \(choose from )"
    r"|(?<=ignored explicit argument ).*",
    re.DOTALL,
)


class Parser(argparse.ArgumentParser):
    """The parser of `trimtab` and of each of its commands."""

    def error(self, message: str) -> NoReturn:
        """Exit with a usage error. A value that no option took may be a key, as in `--hf-token KEY`."""
        if message.startswith(_UNRECOGNIZED):
            words = message.removeprefix(_UNRECOGNIZED).split()
            message = _UNRECOGNIZED + " ".join(map(_describe_argument, words))
        super().error(_STRAY_VALUE.sub(rf"\1{HIDDEN_VALUE}", message))

    def _get_option_tuples(self, option_string: str) -> list[Any]:
        """Return the options that an abbreviation may stand for."""
        matches = super()._get_option_tuples(option_string)
        older = [match for match in matches if match[1] not in NEWER_FLAGS]
        return older if len(older) == 1 else matches


def _describe_argument(word: str) -> str:
    """Return as much of an unrecognized argument as is safe to print."""
    if word.startswith(("http://", "https://")):
        return redact_url(word)
    flag = word.partition("=")[0]
    return flag if _FLAG.fullmatch(flag) else HIDDEN_VALUE
