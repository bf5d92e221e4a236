"""An MkDocs hook that makes the copy button of a shell block copy only its commands, without prompts or output."""

import re
from html import escape, unescape

_SHELL_BLOCK = re.compile(r'(<div class="language-(?:console|sh|bash) [^>]*><pre>.*?<code)>(.*?)</code>', re.DOTALL)
_PROMPTED_COMMAND = re.compile(r"^\$ ((?:.*[\\|]\n)*.*)", re.MULTILINE)


def on_page_content(html: str, **_: object) -> str:
    """Add `data-copy`, which the theme copies in place of the text, to every shell block."""
    return _SHELL_BLOCK.sub(_add_commands, html)


def _add_commands(block: re.Match[str]) -> str:
    text = unescape(re.sub(r"<[^>]*>", "", block[2]))
    commands = "\n".join(_PROMPTED_COMMAND.findall(text)) or text.strip()
    return f'{block[1]} data-copy="{escape(commands)}">{block[2]}</code>'
