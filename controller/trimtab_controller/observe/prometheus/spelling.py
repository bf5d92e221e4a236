"""Metric names as collectors rewrite them: an OpenTelemetry collector stores `vllm:x` as `vllm_x`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from enum import StrEnum
from functools import cache, lru_cache

from trimtab_common.policy.presets import Preset, load_preset
from trimtab_controller.model.state import read_only

# Strings and ranges are matched only to skip them: they may contain colons too.
_NAME_WITH_COLON = re.compile(r'"(?:\\.|[^"\\])*"|\[[^\]]*\]|(?P<name>\w*:[\w:]*)')


class Spelling(StrEnum):
    """How the metric names that contain colons are stored."""

    ORIGINAL = "original"
    UNDERSCORES = "underscores"
    """Each colon is an underscore."""
    TRIMMED = "trimmed"
    """Leading underscores are also removed, which matters for `:tensorflow:serving:...`."""
    SUFFIXED = "suffixed"
    """Counters also end in `_total`."""


ORIGINAL_ONLY = (Spelling.ORIGINAL,)


@lru_cache(maxsize=4096)
def respell(query: str, preset: str, spelling: Spelling) -> str:
    """Rewrite the metric names in a preset's query, or a single metric name."""
    if spelling is Spelling.ORIGINAL:
        return query

    def rewrite(match: re.Match[str]) -> str:
        """Return a matched metric name in the new spelling; leave strings and ranges unchanged."""
        original = match["name"]
        if original is None:
            return match.group()
        name = original.replace(":", "_")
        if spelling is Spelling.UNDERSCORES:
            return name
        needs_suffix = spelling is Spelling.SUFFIXED and original in _counters_without_suffix(preset)
        return name.lstrip("_") + ("_total" if needs_suffix else "")

    return _NAME_WITH_COLON.sub(rewrite, query)


def in_spellings(query: str, preset: str, spellings: Sequence[Spelling]) -> str:
    """Return a query that reads all the given spellings, as a fleet needs while it moves to or from a collector."""
    *preferred, last = spellings or ORIGINAL_ONLY
    fallback = respell(query, preset, last)
    if not preferred:
        return fallback
    if "$by" in query:
        # A query may return a partial value from metrics without colons, which must not hide the next spelling.
        query = f"({query}) and on ($by) last_over_time({load_preset(preset).requires[0]}{{$selector}}[5m])"
    variants = [*(respell(query, preset, spelling) for spelling in preferred), fallback]
    return " or ".join(f"({variant})" for variant in variants)


@cache
def spellings_of(preset: str) -> tuple[Spelling, ...]:
    """Return the ways in which a collector may rename a preset's metrics, such as `vllm_` for `vllm:`.

    The original comes first. A spelling that yields the same names as an earlier one is left out.
    """
    required = " ".join(load_preset(preset).requires)
    by_names: dict[str, Spelling] = {}
    for spelling in Spelling:
        by_names.setdefault(respell(required, preset, spelling), spelling)
    return tuple(by_names.values())


def respelled_preset(name: str, spelling: Spelling) -> Preset:
    """Return a preset with all of its metric names in one spelling."""
    preset = load_preset(name)
    return replace(
        preset,
        queries=read_only({signal: respell(query, name, spelling) for signal, query in preset.queries.items()}),
        age=respell(preset.age, name, spelling),
        requires=tuple(respell(metric, name, spelling) for metric in preset.requires),
    )


@cache
def _counters_without_suffix(preset: str) -> frozenset[str]:
    """Return the preset's counters whose names lack `_total`, which some collectors append."""
    names = set(re.findall(r"\brate\(([\w:]+)", "\n".join(load_preset(preset).queries.values())))
    histogram_counts = {f"{name.removesuffix('_sum')}_count" for name in names if name.endswith("_sum")}
    return frozenset(name for name in names - histogram_counts if not name.endswith(("_total", "_sum", "_bucket")))
