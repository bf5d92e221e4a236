"""Generate the command reference from the argument parser."""

# ruff: noqa: SLF001 - argparse has no public way to list a parser's arguments

import argparse
import re
from collections.abc import Iterator

from hack.reference.markdown import inline, paragraphs, table
from trimtab_controller.cli import _build_parser
from trimtab_controller.commands.help_layout import format_values

_HEAD = """# Commands

Every command describes its options:

```console
trimtab plan --help
```

A name in parentheses is the option's environment variable, over which the flag takes precedence.
Secrets are read from files. The exit code is 0 for success, 1 for a failure, and 2 for invalid usage or policies.

Times are local, and can be written as `14:05`, `'yesterday 14:05'`, `2026-11-27T14:05:00Z`, `now-6h`, `1d12h` or
`'2 weeks ago'`, with the units `s`, `m`, `h`, `d`, `w` and `mo` (30 days).
"""
_SETTINGS_GROUP = "settings"
_SETTINGS_HEAD = "## Settings\n\nThese options are shared by the commands that list them above."


def commands_page() -> str:
    """Return a section for each command, and one for the settings that they share."""
    (commands,) = (action for action in _build_parser()._actions if isinstance(action, argparse._SubParsersAction))
    summaries = {action.dest: action.help or "" for action in commands._choices_actions}
    sections = [_command(name, summaries[name], parser) for name, parser in commands.choices.items()]
    settings = table(["option", "description"], map(_row, _arguments(commands.choices["run"], settings=True)))
    return paragraphs(_HEAD, *sections, _SETTINGS_HEAD, settings)


def _command(name: str, summary: str, parser: argparse.ArgumentParser) -> str:
    """Describe one command."""
    own = list(_arguments(parser, settings=False))
    shared = ", ".join(f"`{action.option_strings[0]}`" for action in _arguments(parser, settings=True))
    usage = " ".join(["trimtab", name, *(format_values(action) for action in own if not action.option_strings)])
    return paragraphs(
        f"## {name}",
        f"`{usage}`: {inline(summary)}.",
        inline(parser.description or ""),
        table(["argument", "description"], map(_row, own)),
        shared and f"[Settings](#settings): {shared}.",
        inline(parser.epilog or ""),
    )


def _arguments(parser: argparse.ArgumentParser, *, settings: bool) -> Iterator[argparse.Action]:
    """Yield the visible arguments that are shared settings, or those that are not."""
    for group in parser._action_groups:
        if (group.title == _SETTINGS_GROUP) == settings:
            yield from (a for a in group._group_actions if a.help != argparse.SUPPRESS and a.dest != "help")


def _placeholder(action: argparse.Action) -> str:
    """Return the name of an argument's value."""
    return str(action.metavar or action.dest.upper())


def _row(action: argparse.Action) -> tuple[str, str]:
    """Return an argument's names and its help text."""
    text = re.sub(r"\[(TRIMTAB_\w+)\]", r"(`\1`)", inline((action.help or "").replace("%%", "%")))
    if action.choices:
        text = " or ".join(f"`{choice}`" for choice in action.choices) + f"; {text}"
    if not action.option_strings:
        return f"`{_placeholder(action)}`", text
    flags = ", ".join(action.option_strings)
    return f"`{flags}`" if action.nargs == 0 else f"`{flags} {format_values(action)}`", text
