"""Metric names as collectors rewrite them: `vllm:x` may become `vllm_x`, and a counter `x` may become `x_total`."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import StrEnum
from functools import cache, lru_cache

from trimtab_common.policy.presets import Preset, load_preset
from trimtab_controller.model.state import read_only

# Strings and ranges are matched only to skip them: they may contain colons too.
_NAME = re.compile(r'"(?:\\.|[^"\\])*"|\[[^\]]*\]|(?P<name>[\w:]+)')


class Spelling(StrEnum):
    """How metric names are stored: what became of their colons, and whether every counter ends in `_total`."""

    ORIGINAL = "original"
    UNDERSCORES = "underscores"
    """Each colon is an underscore."""
    TRIMMED = "trimmed"
    """Leading underscores are also removed, which matters for `:tensorflow:serving:...`."""
    TOTAL = "total"
    UNDERSCORES_TOTAL = "underscores_total"
    TRIMMED_TOTAL = "trimmed_total"


ORIGINAL_ONLY = (Spelling.ORIGINAL,)
_WITH_TOTAL = frozenset({Spelling.TOTAL, Spelling.UNDERSCORES_TOTAL, Spelling.TRIMMED_TOTAL})
_WITH_COLONS = frozenset({Spelling.ORIGINAL, Spelling.TOTAL})
_TRIMMED = frozenset({Spelling.TRIMMED, Spelling.TRIMMED_TOTAL})


@lru_cache(maxsize=4096)
def respell(query: str, preset: str, spelling: Spelling) -> str:
    """Rewrite the metric names in a preset's query, or a single metric name."""
    if spelling is Spelling.ORIGINAL:
        return query

    def rewrite(match: re.Match[str]) -> str:
        """Return a matched metric name in the new spelling; leave strings and ranges unchanged."""
        name = match["name"]
        if name is None:
            return match.group()
        if spelling in _WITH_TOTAL:
            name = renamed_counters(preset).get(name, name)
        if spelling in _WITH_COLONS or ":" not in name:
            return name
        name = name.replace(":", "_")
        return name.lstrip("_") if spelling in _TRIMMED else name

    return _NAME.sub(rewrite, query)


def in_spellings(query: str, preset: str, spellings: Sequence[Spelling]) -> str:
    """Return a query that reads all the given spellings, as a fleet needs while it moves to or from a collector."""
    *preferred, last = spellings or ORIGINAL_ONLY
    fallback = respell(query, preset, last)
    if not preferred:
        return fallback
    if "$by" in query:
        # A query may return a partial value from metrics that keep their names, which must not hide the next spelling.
        query = where_marker_exists(query, preset)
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


def marker_metric(preset: str) -> str:
    """Return the required metric whose name differs in each of the preset's spellings."""
    required = load_preset(preset).requires
    return next((name for name in required if name in renamed_counters(preset)), required[0])


def where_marker_exists(query: str, preset: str) -> str:
    """Limit a query to the instances with a recent marker metric, so that a respelled copy reads only its own."""
    return f"({query}) and on ($by) last_over_time({marker_metric(preset)}{{$selector}}[$window])"


@cache
def renamed_counters(preset: str) -> Mapping[str, str]:
    """Return the new names of the preset's counters that OpenTelemetry's collector renames.

    It removes the word `total` wherever it stands in a counter's name, and then appends it.
    """
    loaded = load_preset(preset)
    text = "\n".join(loaded.queries.values())
    candidates = {
        *re.findall(r"\brate\(([\w:]+)", text),
        *(name for name in loaded.requires if name.endswith("_count")),
    }
    histograms = "|".join(re.findall(r"([\w:]+)_(?:sum|bucket)\b", text))
    is_of_histogram = re.compile(rf"({histograms}|.*_seconds)_(count|sum|bucket)").fullmatch
    new_names = {
        name: re.sub(r"_total(?=_|$)", "", name) + "_total" for name in candidates if not is_of_histogram(name)
    }
    return read_only({name: new_name for name, new_name in new_names.items() if new_name != name})
