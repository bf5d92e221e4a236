"""Diagnosis of a policy that has no request metrics: its targets are down, or its window or selector is wrong.

The functions raise `DependencyError` if Prometheus does not respond.
"""

import difflib
from collections.abc import Callable

from trimtab_common.errors import DependencyError
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.quantity import duration_text
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.observe.prometheus.client import ScrapeTarget
from trimtab_controller.observe.prometheus.promql import duration, matchers, quoted
from trimtab_controller.observe.prometheus.response import Labels, QueryResult
from trimtab_controller.observe.prometheus.spelling import in_spellings, spellings_of

type RunQuery = Callable[[str], QueryResult[Labels]]


def diagnose_missing_metrics(
    policy: LoadPolicy, run_query: RunQuery, targets: Callable[[], tuple[ScrapeTarget, ...]]
) -> str:
    """Explain missing metrics if half of the scrape targets are down or the window is too short; else return "".

    Args:
        run_query: runs an instant query.
        targets: fetches Prometheus' scrape targets.
    """
    signals = policy.spec.signals
    selector = matchers([policy.spec.instances.selector])
    up = run_query(f"up{{{selector}}}").series
    if up and not any(series.value for series in up):
        return f"all targets ({len(up)}) are down, `up` is 0{_scrape_error_suffix(policy, targets)}"
    down = sum(not series.value for series in up)
    if up and down >= len(up) / 2:  # the others may be new replicas that have had no request yet
        return f"{down} of {len(up)} targets are down, `up` is 0{_scrape_error_suffix(policy, targets)}"
    window = duration(signals.window)
    if up and run_query(f"count_over_time(up{{{selector}}}[{window}]) < 2 and up{{{selector}}} offset {window}").series:
        return (
            f"signals.window {duration_text(signals.window)} is shorter than two scrapes; "
            "give it four scrape intervals, "
            "such as 4m where Prometheus scrapes once a minute"
        )
    return ""


def suggest_selector_fix(policy: LoadPolicy, run_query: RunQuery) -> str:
    """Describe series that almost match a selector that matches nothing; return an empty string if there are none."""
    return next(
        filter(None, (_suggest_label_values(policy, run_query, label) for label in policy.spec.instances.selector)), ""
    )


def _suggest_label_values(policy: LoadPolicy, run_query: RunQuery, label: str) -> str:
    """Suggest similar values of one selector label for which series exist; return an empty string if none do."""
    preset = policy.spec.signals.preset
    metric = next(iter(load_preset(preset).requires if preset else ()), "up")
    selector = policy.spec.instances.selector
    others = {name: value for name, value in selector.items() if name != label}
    query = f"group by ({label}) ({metric}{{{matchers([others]) if others else ''}}})"
    if preset:
        query = in_spellings(query, preset, spellings_of(preset))
    present = {series.labels.get(label, "") for series in run_query(query).series}
    if selector[label] in present:
        return ""
    values = difflib.get_close_matches(selector[label], present - {""}, n=3, cutoff=0.0)
    if values:
        return f"there are some with {' or '.join(f'{label}={quoted(value)}' for value in values)}"
    return f"there are some without the label {label}" if present else ""


def _scrape_error_suffix(policy: LoadPolicy, targets: Callable[[], tuple[ScrapeTarget, ...]]) -> str:
    """Return the last scrape error of the policy's targets as a message suffix, or a hint on where to find it."""
    try:
        scrape_targets = targets()
    except DependencyError:
        return "; see Status > Targets in Prometheus"
    wanted = policy.spec.instances.selector.items()
    return next(
        (f": {target.error}" for target in scrape_targets if target.error and wanted <= target.labels.items()), ""
    )
