"""Generate docs/presets.md from the preset files, and print it."""

from __future__ import annotations

from trimtab_controller.model.sample import Signal
from trimtab_controller.policy.presets import Preset, load_preset, preset_names

_HEAD = """# Presets

A preset, selected with `signals.preset`, provides one PromQL query per signal for a model server.
Each section below lists its required metrics and caveats, and links to its queries.
With an LLM preset, routing is [prefix-aware](policies.md#specrouting) by default.
This page is generated from `controller/trimtab_controller/policy/presets/*.yaml`.
"""

_SIGNALS = """## Signals

A ✓ marks the preset's own query, and a + one that it inherits. An empty cell is a signal that the server
does not expose or that does not reflect its load, such as CPU for LLM servers, which busy-wait.
You can add such a signal as [PromQL in the policy](policies.md#specsignals).
`itlQuartile` needs no query of its own: it is derived from `itl`.
"""

_NOTES = """## Common behaviour

- **Endpoint.** The default `instances.endpoint` is `http://{pod_ip}:PORT`, with the preset's port or 8000.
  The `instance` label contains the metrics port, which often differs, so use `{pod_ip}` and an explicit port.
- **Requests in flight** are derived by Little's law if the server exposes latency counters. A gauge is a point
  sample that makes the weights oscillate, so it is used only if no request completed in the window.
  A server's capacity is then 1 ÷ its mean latency, unless it is an LLM server.
- **Duplicate scrapes.** Each sum is wrapped in `max without (...)` over the target labels, such as `job` and
  `service`, so a series that is scraped twice counts once.
"""


def presets_page() -> str:
    """Return the full text of docs/presets.md."""
    presets = [load_preset(name) for name in preset_names()]
    lines = [_HEAD, "| preset | server | LLM | port | metrics path |", "|---|---|:-:|---|---|"]
    lines += [_overview_row(preset) for preset in presets]
    lines += ["", _SIGNALS, f"| preset | {' | '.join(_code(signal.value) for signal in Signal)} |"]
    lines += ["|---|" + ":-:|" * len(Signal)]
    lines += [f"| `{p.name}` | {' | '.join(_marks(p))} |" for p in presets]
    lines += ["", _NOTES.rstrip()]
    for preset in presets:
        lines += ["", *_section(preset)]
    return "\n".join(lines) + "\n"


def _overview_row(preset: Preset) -> str:
    link = f"[`{preset.name}`](#{preset.name})"
    llm = "✓" if preset.llm else ""
    return f"| {link} | {preset.summary} | {llm} | {preset.port or ''} | {_code(preset.metrics)} |"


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
    """Return the lines of one preset's section: its required metrics, notes, and a link to its queries."""
    first = f"[Queries](../controller/trimtab_controller/policy/presets/{preset.name}.yaml)"
    if preset.extends:
        first += f", and those of {', '.join(f'[`{base}`](#{base})' for base in preset.extends)}"
    first += f". Requires {', '.join(map(_code, preset.requires))}. Source of the metric names: {preset.source}."
    return [f"## {preset.name}", "", first, *([""] if preset.notes else []), *(f"- {note}" for note in preset.notes)]


if __name__ == "__main__":
    print(presets_page(), end="")
