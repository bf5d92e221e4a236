"""The commands on the pages. Each runs in a test, word for word, except those of NOT_RUN."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)

NOT_RUN = {
    "docker |DIGEST=": "needs Docker",
    "python3 -m venv |pip install ": (
        "changes the tests' own environment; test_packaging.py installs the packages in another one"
    ),
    "make ": "takes minutes; test_pages.py asks make whether it knows the word",
    "kubectl .*(logs|port-forward|run) ": "the tests' cluster starts no containers",
    "helm .*upgrade ": "the tests' cluster has no Prometheus operator; test_chart.py renders the same",
    r"\.venv/bin/|curl ": "has fixed ports; tests/integration/gateway starts the same programs on free ones",
    "trimtab serve ": "does not end; test_serve.py runs the same on free ports",
    "redis-cli SUBSCRIBE ": "does not end",
}
"""Beginning of a command -> why no test runs it."""


def shown(page):
    """What a page says to type: in each block for a shell, the lines with a prompt, or all where none has one."""
    for language, text in BLOCK.findall((ROOT / page).read_text()):
        if language in {"console", "sh"}:
            lines = re.sub(r"\\\n|(?<=\|)\n", "", text).splitlines()
            yield from [line[2:] for line in lines if line.startswith("$ ")] or filter(None, map(str.strip, lines))


def commands(page):
    """Those of them that a test can run."""
    return [command for command in shown(page) if not any(re.match(start, command) for start in NOT_RUN)]
