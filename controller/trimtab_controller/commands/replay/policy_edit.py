"""`trimtab replay --suggest` and `--write`: reporting a suggested change, and applying it to the policy file."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from trimtab_controller.errors import ConfigError
from trimtab_controller.policy.cross_validation import PolicySource
from trimtab_controller.replay.backtest import BacktestResult
from trimtab_controller.replay.suggest import SuggestedChange

REPLICAS_VALUE_PATTERN = r"(?:\{[^}]*\}|\d+)"


def suggestion_as_json(change: SuggestedChange | None) -> dict[str, Any] | None:
    """Convert a suggested change and its simulated result to a JSON object; None stays None."""
    if change is None:
        return None
    return {
        "field": f"spec.scaling.{change.field}",
        "before": change.before,
        "after": change.after,
        "replica_hours": round(change.run.hours, 2),
        "minutes_over_slo": change.run.minutes_over,
    }


def suggestion_as_text(result: BacktestResult, change: SuggestedChange | None) -> str:
    """Describe a suggested change and its effect on replica-hours and SLO violations in one line."""
    if change is None:
        return "Suggested: nothing. No single change would have brought more."
    current = result.runs["policy"]
    saved = (current.hours - change.run.hours) / current.hours
    hours = f"{abs(saved):.0%} {'fewer' if saved >= 0.0 else 'more'} replica-hours than with the policy as it is"
    over = f"{change.run.minutes_over} minutes over the SLO instead of {current.minutes_over}"
    return f"Suggested: {change.field} {change.before} -> {change.after}. It would have meant {hours}, and {over}."


def apply_suggestion(source: PolicySource, change: SuggestedChange) -> str:
    """Edit or insert the suggested field in the policy's file, and return a message that names the line.

    Raises:
        ConfigError: the file cannot be read, or the place to edit cannot be found.
    """
    path = Path(source.file)
    place = ("spec", "scaling", change.field)
    line = f"{change.field}: {change.after}"
    try:
        lines = path.read_text(encoding="utf-8").splitlines(keepends=True)
        if place in source.document.lines:
            number = source.document.lines[place] - 1
            new, found = re.subn(rf"\b{change.field}:\s*{REPLICAS_VALUE_PATTERN}", line, lines[number], count=1)
        else:
            number = source.document.lines["spec", "scaling", "scaleTargetRef"] - 1
            new, found = re.subn(r"^(\s*)scaleTargetRef:.*\n", rf"\g<0>\g<1>{line}\n", lines[number], count=1)
    except (OSError, UnicodeDecodeError, IndexError, KeyError) as error:
        raise ConfigError(f"{path}: no file that could be changed; write {line} into spec.scaling") from error
    if not found:
        raise ConfigError(f"{path}:{number + 1}: write {line} into spec.scaling yourself: its form is not known")
    lines[number] = new
    path.write_text("".join(lines), encoding="utf-8")
    return f" Written to {path}:{number + 1}."
