"""The load and the SLO violations that admission control kept from the servers, from the gateways' history."""

from dataclasses import dataclass
from math import isnan

from trimtab_common.policy.base import Slo
from trimtab_controller.decide.replicas.measure.admission_load import MAX_LOAD_FACTOR, MIN_OVERLOAD_LATENCY_SHARE
from trimtab_controller.model.metric_history import MINUTE, Column, MetricHistory


@dataclass(frozen=True, slots=True)
class AdmissionTotals:
    """The requests that the gateways refused or admitted too late, and the SLO violation minutes that this caused."""

    refused: int
    late: int
    most_waiting: int
    violation_minutes: int


def unseen_rps(past: MetricHistory) -> list[float]:
    """Return each minute's rate of requests that reached a gateway but no server; 0 where that is unknown."""
    pairs = zip(past.column(Column.OFFERED), _or_zero(past, Column.ADMITTED), strict=True)
    return [0.0 if isnan(offered) else offered - admitted for offered, admitted in pairs]


def overload_slo_ratios(past: MetricHistory, slo: Slo) -> list[float]:
    """Return a latency-to-SLO ratio above 1 for each minute with too many refused or late requests, else 0."""
    ratios = []
    columns = (_or_zero(past, column) for column in (Column.ADMITTED, Column.REFUSED, Column.LATE))
    for admitted, refused, late in zip(*columns, strict=True):
        requests = admitted + refused
        if refused + late > (1.0 - slo.quantile) * requests > 0.0:
            load_factor = requests / max(admitted, requests / MAX_LOAD_FACTOR)
            ratios.append(max(load_factor, MIN_OVERLOAD_LATENCY_SHARE))
        else:
            ratios.append(0.0)
    return ratios


def admission_totals(past: MetricHistory, slo: Slo) -> AdmissionTotals | None:
    """Sum up what admission control did in a history; return None if the gateways' metrics are missing."""
    if not past.known(Column.OFFERED):
        return None
    return AdmissionTotals(
        refused=round(MINUTE * sum(_or_zero(past, Column.REFUSED))),
        late=round(MINUTE * sum(_or_zero(past, Column.LATE))),
        most_waiting=round(max(_or_zero(past, Column.HELD))),
        violation_minutes=sum(ratio > 1.0 for ratio in overload_slo_ratios(past, slo)),
    )


def _or_zero(past: MetricHistory, column: Column) -> list[float]:
    """Return a column with 0 for missing values, because a counter may have no series until its first increase."""
    return [0.0 if isnan(value) else value for value in past.column(column)]
