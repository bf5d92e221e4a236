"""The generated pages of the manual."""

from pathlib import Path

from hack.reference.commands import commands_page
from hack.reference.metrics import metrics_page
from hack.reference.policies import policies_page
from hack.reference.presets import presets_page
from hack.reference.profiles import profiles_page
from hack.reference.python_api import python_api_page

DOCS = Path(__file__).parents[2] / "docs"
NOTICE = "<!-- Generated from the code by `make reference`. Do not edit. -->"
GENERATORS = {
    "commands.md": commands_page,
    "metrics.md": metrics_page,
    "policy-reference.md": policies_page,
    "presets.md": presets_page,
    "profile-reference.md": profiles_page,
    "python-api.md": python_api_page,
}


def render(name: str) -> str:
    """Return the full text of a generated page."""
    return f"{GENERATORS[name]().rstrip()}\n\n{NOTICE}\n"
