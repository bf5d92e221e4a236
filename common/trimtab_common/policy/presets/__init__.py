"""Presets: the PromQL queries for common model servers, one YAML file each."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from importlib.resources import files
from types import MappingProxyType
from typing import Any

import yaml

from trimtab_common.signals import Signal

PROBE_PATHS = (
    "/health.*|/v2/models/.+/ready|(/api|/v[0-9]+|/actuator|/-)*/_*"
    "(metrics|health([yz]|[-_]?check|/.*)?|(ready|live|startup|status)z?|readiness|alive|heartbeat|ping|up)_*/?"
)
"""What `$probes` stands for in a preset's file. It omits paths at which models are also served, such as `/` and
`/liveness` (face verification), because their service would look idle.
"""


@dataclass(frozen=True, slots=True)
class Preset:
    """The metrics of one kind of server.

    Args:
        queries: PromQL by signal, in base units. The placeholders are `$selector` (label matchers), `$by` (labels to
            group by), `$window` (rate window), `$quantile` (the SLO's quantile) and `$pods` (a namespace matcher for
            kubelet series, which are then matched to instances by pod name).
        age: PromQL for the Unix time of the newest raw sample. Without it, a dead server would look alive for
            Prometheus' five-minute lookback.
        requires: metrics that must exist. Otherwise the preset is reported as a mismatch instead of reading zero.
        port: the server's default request port, if it has one.
        metrics: the scrape path on that port, or a port and path such as `:8002/metrics`.
        source: where the metric names were verified.
        notes: prerequisites of the server or the policy, one sentence each.
        extends: presets whose queries are inherited, unless overridden or set to null here. Their `requires` and `age`
            are not inherited.
        cpu_ignores_load: whether the server uses CPU regardless of load, which the preset declares by `cpu: null`.
        llm: whether the server generates text. A proxy's preset does not know what is behind it, so it is false there.
        unseen_wait: where requests wait without any signal or scrape showing it, and what to do about that.
        async_page: how to replace a metrics page that waits for a thread, and after an empty line the code to paste.
        cannot_show: by signal, what the server's metrics leave out, and what to do about that.
        may_push: whether each of the server's processes may push its own series instead of being scraped.
        is_sidecar: whether a proxy before the server exports the metrics. Its timers include the server's socket,
            and its scrapes do not wait there.
        former_rate: the query for `rate` before its correction, with which a stored capacity is converted.
    """

    name: str
    summary: str
    queries: Mapping[Signal, str]
    age: str
    requires: tuple[str, ...]
    source: str
    port: int | None = None
    metrics: str = ""
    notes: tuple[str, ...] = ()
    extends: tuple[str, ...] = ()
    cpu_ignores_load: bool = False
    llm: bool = False
    unseen_wait: str = ""
    async_page: str = ""
    cannot_show: Mapping[Signal, str] = field(default_factory=dict)
    may_push: bool = False
    is_sidecar: bool = False
    former_rate: str = ""


@cache
def preset_names() -> tuple[str, ...]:
    """Return the sorted names of all bundled presets."""
    return tuple(sorted(f.name.removesuffix(".yaml") for f in files(__name__).iterdir() if f.name.endswith(".yaml")))


@cache
def load_preset(name: str) -> Preset:
    """Load a preset by name, including the queries that it inherits.

    Raises:
        KeyError: there is no such preset.
    """
    if name not in preset_names():
        raise KeyError(name)
    raw = _read_preset_file(name)
    extends = tuple(raw.get("extends", ()))
    queries: dict[Signal, str | None] = {}
    for base in extends:
        queries.update(load_preset(base).queries)
    for key, template in raw["queries"].items():
        queries[Signal(key)] = template and _expand(template, raw)
    return Preset(
        name=name,
        summary=raw["summary"],
        queries=MappingProxyType({signal: query for signal in Signal if (query := queries.get(signal))}),
        age=raw["age"].strip(),
        requires=tuple(raw["requires"]),
        source=raw["source"],
        port=raw.get("port"),
        metrics=raw.get("metrics", ""),
        notes=tuple(raw.get("notes", ())),
        extends=extends,
        cpu_ignores_load=queries.get(Signal.CPU, "") is None,
        llm=raw.get("llm", False),
        unseen_wait=raw.get("unseen_wait", ""),
        async_page=raw.get("async_page", ""),
        cannot_show=MappingProxyType({Signal(key): text for key, text in raw.get("cannot_show", {}).items()}),
        may_push=raw.get("may_push", False),
        is_sidecar=raw.get("is_sidecar", False),
        former_rate=_expand(raw.get("former_rate", ""), raw),
    )


def _expand(template: str, raw: Mapping[str, Any]) -> str:
    """Replace `$probes` and the file's own `fragments` in a query. A fragment may use those that follow it."""
    for name, fragment in {**raw.get("fragments", {}), "probes": PROBE_PATHS}.items():
        template = template.replace(f"${name}", fragment.strip())
    return template.strip()


def _read_preset_file(name: str) -> dict[str, Any]:
    """Parse a bundled preset's YAML file."""
    text = (files(__name__) / f"{name}.yaml").read_text(encoding="utf-8")
    raw: dict[str, Any] = yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))  # noqa: S506 - both are safe
    return raw
