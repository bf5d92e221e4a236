"""Each server's measured share of a service's requests. With cache-aware routing, the weight does not predict it."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from trimtab_common.signals import Signal
from trimtab_controller.model.snapshot import ServiceSnapshot


@dataclass(frozen=True, slots=True)
class TrafficShares:
    """The servers' shares, which sum to 1, or else the reason why there are none."""

    by_instance: Mapping[str, float] = field(default_factory=dict)
    not_measured: str | None = None


def measure_shares(service: ServiceSnapshot) -> TrafficShares:
    """Divide each server's request rate by the total, which is unknown if a serving server reports no rate."""
    rates = {}
    unknown = []
    for instance in service.instances:
        rate = instance.fresh_value(Signal.RATE)
        if rate is not None:
            rates[instance.name] = rate
        elif instance.serving:
            unknown.append(instance.name)
    if not rates:
        return TrafficShares(not_measured="no server reports a request rate")
    if unknown:
        more = f" and {len(unknown) - 1} more" if len(unknown) > 1 else ""
        return TrafficShares(not_measured=f"no request rate for {min(unknown)}{more}")
    if not service.instances_complete:
        return TrafficShares(not_measured="not all servers are known")
    total_rps = sum(rates.values())
    if not total_rps:
        return TrafficShares(not_measured="no recent requests")
    return TrafficShares({name: rate / total_rps for name, rate in rates.items()})
