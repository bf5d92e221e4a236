"""Generate the list of presets from their files."""

from lab.recordings.load import State
from lab.recordings.recording import load_recording
from lab.recordings.servers import find_servers
from trimtab_common.policy.presets import Preset, load_preset, preset_names

_HEAD = """# Presets

A preset has the queries for one kind of server. Select it in the policy:

```yaml
signals: {preset: vllm}
```

Each name below links to the preset's file, which lists its signals, the flags that the server needs, and its caveats.
The port is the default of `instances.endpoint`. LLM presets get [cache-aware routing](routing.md) by default.
Autoscaling counts input tokens with `vllm` and `sglang`; with another LLM preset, add a `prefillTokens` query.
For any other server, [write the queries](signals.md#writing-promql).

The last column gives the version whose [recorded metrics](../lab/recordings/README.md) the preset is tested against:
calm, full, failing, and with frequent health checks. "Source only" means that the preset follows the server's source
or documentation.
"""
_FOLDER = "../common/trimtab_common/policy/presets"


def presets_page() -> str:
    """Return the full text of docs/presets.md."""
    presets = [load_preset(name) for name in preset_names()]
    llms = [preset for preset in presets if preset.llm]
    others = [preset for preset in presets if not preset.llm]
    return "\n".join([_HEAD, _table("LLM servers", llms), _table("Other servers", others)])


def _table(heading: str, presets: list[Preset]) -> str:
    columns = "| preset | server | port | metrics path | recorded |"
    lines = [f"## {heading}", "", columns, "|---|---|---|---|---|", *map(_row, presets)]
    return "\n".join(lines) + "\n"


def _row(preset: Preset) -> str:
    link = f"[`{preset.name}`]({_FOLDER}/{preset.name}.yaml)"
    path = f"`{preset.metrics}`" if preset.metrics else ""
    return f"| {link} | {preset.summary} | {preset.port or ''} | {path} | {_recorded_versions(preset)} |"


def _recorded_versions(preset: Preset) -> str:
    names = [name for name, server in find_servers().items() if server.preset == preset.name]
    versions = {load_recording(name, state).version for name in names for state in State}
    return ", ".join(sorted(versions)) or "source only"
