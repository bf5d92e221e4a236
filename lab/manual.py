"""Read the commands that a page of the manual tells its reader to type."""

import re

BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
"""A fenced code block. The groups are its language and its text."""


def read_section(page: str, heading: str) -> str:
    """Return the text between a second-level heading and the next one.

    Raises:
        ValueError: the page has no such heading.
    """
    _, found, rest = page.partition(f"\n## {heading}\n")
    if not found:
        raise ValueError(f'the page has no section "{heading}"')
    return rest.partition("\n## ")[0]


def find_commands(text: str) -> list[str]:
    """Return the commands of all shell blocks: the lines with a prompt, or all lines of a block that has none."""
    commands = []
    for language, block in BLOCK.findall(text):
        if language in {"console", "sh"}:
            lines = re.sub(r"\\\n|(?<=\|)\n", "", block).splitlines()
            prompted = [line.removeprefix("$ ") for line in lines if line.startswith("$ ")]
            commands += prompted or [line.strip() for line in lines if line.strip()]
    return commands
