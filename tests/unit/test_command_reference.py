"""Check docs/commands.md against the real command line parser."""

import argparse
import re
from dataclasses import fields
from pathlib import Path

import pytest

from trimtab_common.settings import Settings, flag_name
from trimtab_controller.cli import _build_parser

PAGE = (Path(__file__).parents[2] / "docs" / "commands.md").read_text()
HELP_FLAGS = {"-h", "--help"}
SHARED_FLAGS = {flag_name(setting.name) for setting in fields(Settings)}
"""Documented in the settings table of docs/operate.md, which test_docs.py checks."""


def command_parsers():
    (commands,) = (action for action in _build_parser()._actions if isinstance(action, argparse._SubParsersAction))
    return commands.choices


def accepted_flags(command):
    """Return the flags in the command's help, without the negated forms of boolean settings."""
    visible = [action for action in command_parsers()[command]._actions if action.help != argparse.SUPPRESS]
    flags = {flag for action in visible for flag in action.option_strings}
    negated = {flag.replace("--", "--no-", 1) for flag in SHARED_FLAGS}
    return flags - negated - HELP_FLAGS


def documented_flags(command):
    """Return the flags in the command's section: in the first column of its table, or else in its text."""
    section = PAGE.partition(f"\n## {command}\n")[2].partition("\n## ")[0]
    first_cells = re.findall(r"^\| (`-.*?) \| ", section, re.MULTILINE)
    return set(re.findall(r"`(--?[\w-]+)", " ".join(first_cells) or section))


def test_the_reference_has_one_section_per_command():
    sections = re.findall(r"^## ([a-z]+)$", PAGE, re.MULTILINE)
    assert sorted(sections) == sorted(command_parsers())


@pytest.mark.parametrize("command", sorted(command_parsers()))
def test_every_flag_of_a_command_is_documented(command):
    assert accepted_flags(command) - SHARED_FLAGS - documented_flags(command) == set()


@pytest.mark.parametrize("command", sorted(command_parsers()))
def test_every_documented_flag_is_accepted_by_its_command(command):
    assert documented_flags(command) - accepted_flags(command) == set()
