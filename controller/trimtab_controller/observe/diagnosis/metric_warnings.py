"""The current warnings about metrics that probably mislead, or that vanish under load."""

from collections.abc import Callable, Collection, Mapping
from math import inf

from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.decide.socket_wait import warn_scrape_timeouts
from trimtab_controller.model.snapshot import ServiceSnapshot
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.diagnosis.misreadings import (
    warn_counter_resets,
    warn_mean_above_quantile,
    warn_store_lag,
)
from trimtab_controller.observe.diagnosis.unnamed_list import warn_unnamed_list
from trimtab_controller.observe.diagnosis.unseen_wait import warn_unseen_wait
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics

QUIET_SECONDS = 3600.0
"""A warning that returns within this time is not passed on again. Shorter logs more about a borderline service."""


class MetricWarnings:
    """The warnings of each policy's last tick.

    Args:
        on_new: called with the subject and the text of each new warning.
    """

    def __init__(self, on_new: Callable[[str, str], None]) -> None:
        self._on_new = on_new
        self._current: dict[str, list[str]] = {}
        self._last_seen_at: dict[tuple[str, str], float] = {}

    def update(
        self,
        policy: LoadPolicy,
        service: ServiceSnapshot,
        metrics: PolicyMetrics,
        namesake_length: int = 0,
        backlog_warnings: Mapping[str, str] | None = None,
    ) -> None:
        """Replace a policy's warnings with those of this tick. `namesake_length` is that of `RedisView`."""
        timeouts = warn_scrape_timeouts(policy, service.instances)
        by_subject = {
            "scrape timeouts": timeouts and f"{policy.key}: warning: {timeouts}",
            "unseen wait": warn_unseen_wait(policy, service, metrics.full_workers),
            "mean above quantile": warn_mean_above_quantile(policy, service),
            "counter resets": warn_counter_resets(policy, service, metrics.counter_resets),
            "store lag": warn_store_lag(service),
            "unnamed list": warn_unnamed_list(policy, namesake_length),
            **{subject: f"{policy.key}: warning: {text}" for subject, text in (backlog_warnings or {}).items()},
        }
        warnings = {subject: text for subject, text in by_subject.items() if text is not None}
        self._current[policy.key] = [*warnings.values()]
        for subject, text in warnings.items():
            if service.at - self._last_seen_at.get((policy.key, subject), -inf) > QUIET_SECONDS:
                self._on_new(subject, text)
            self._last_seen_at[policy.key, subject] = service.at

    def texts(self) -> list[str]:
        """Return the current warnings of all policies."""
        return [text for texts in self._current.values() for text in texts]

    def retain_only(self, kept: Collection[str]) -> None:
        """Forget every policy whose key is not in `kept`."""
        retain_only(kept, self._current)
        retain_only(kept, self._last_seen_at)
