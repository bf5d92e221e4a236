"""Prints docs/presets.md, written from the presets themselves."""

from __future__ import annotations

from trimtab_controller.model.sample import Signal
from trimtab_controller.policy.presets import Preset, load_preset, preset_names

_HEAD = """# Presets

`signals.preset` names one of these. A preset holds one query per signal, and the metrics without which it does not fit the server.
Its name leads to what it needs; from there a link leads to its queries. This page is written from `controller/trimtab_controller/policy/presets/*.yaml`, and a test keeps it in step.
"""

_SIGNALS = """## Signals

A ✓ is a query of the preset's own; a + comes from a preset that it extends. An empty cell is a signal that the server does not export, or that says
nothing about its load, as CPU does for LLM servers: their processes spin. Give such a signal as PromQL beside the preset ([policies](policies.md#specsignals)).
"""

_NOTES = """## For all presets

- **Address.** Without `instances.endpoint` clients find an instance at `http://{pod_ip}:PORT`, with the preset's port, else 8000. The label
  `instance` has the port of the metrics, which is often another one: write `{pod_ip}` and the port.
- **In flight** is Little's law where a server counts its response times: seconds of work finished per second. A gauge shows one
  instant, and weights made of it wander; it counts only where nothing was finished in the window. With it, an instance's capacity is
  1 ÷ its mean response time.
- **Scraped twice.** Into each sum Trimtab puts `max without (...)` with the labels of the targets, such as `job` and `service`: a series
  that two scrapes made counts once.
"""


def presets_page() -> str:
    """The whole text of docs/presets.md."""
    presets = [load_preset(name) for name in preset_names()]
    lines = [_HEAD, "| preset | for | port | metrics |", "|---|---|---|---|"]
    lines += [f"| [`{p.name}`](#{p.name}) | {p.summary} | {p.port or ''} | {_code(p.metrics)} |" for p in presets]
    lines += ["", _SIGNALS, f"| preset | {' | '.join(_code(signal.value) for signal in Signal)} |"]
    lines += ["|---|" + ":-:|" * len(Signal)]
    lines += [f"| `{p.name}` | {' | '.join(_marks(p))} |" for p in presets]
    lines += ["", _NOTES.rstrip()]
    for preset in presets:
        lines += ["", *_section(preset)]
    return "\n".join(lines) + "\n"


def _code(text: str) -> str:
    return text and f"`{text}`"


def _marks(preset: Preset) -> list[str]:
    inherited = {signal: query for base in preset.extends for signal, query in load_preset(base).queries.items()}
    return [_mark(preset.queries.get(signal), inherited.get(signal)) for signal in Signal]


def _mark(query: str | None, inherited: str | None) -> str:
    if query is None:
        return ""
    return "+" if query == inherited else "✓"


def _section(preset: Preset) -> list[str]:
    """What it needs, and where its queries are."""
    first = f"[Queries](../controller/policy/presets/{preset.name}.yaml)"
    if preset.extends:
        first += f", and those of {', '.join(f'[`{base}`](#{base})' for base in preset.extends)}"
    first += f". Requires {', '.join(map(_code, preset.requires))}. Names from: {preset.source}."
    return [f"## {preset.name}", "", first, *([""] if preset.notes else []), *(f"- {note}" for note in preset.notes)]


if __name__ == "__main__":
    print(presets_page(), end="")
