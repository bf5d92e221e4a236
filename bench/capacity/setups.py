"""The settings in which each router is tried, and how to start it in one of them."""

from dataclasses import dataclass
from typing import NamedTuple

from bench.capacity import routers
from bench.capacity.routers import DYNAMO, ENVOY, PREVIOUS, SERVE, SMG, TRIMTAB, VLLM_ROUTER, Instance, Site
from lab.simulations.llm_fleets.results import Outcome
from lab.simulations.llm_fleets.workloads import Workload

PEERS = (DYNAMO, VLLM_ROUTER, SMG, ENVOY)
ROUTERS = (TRIMTAB, SERVE, PREVIOUS, *PEERS)
DEFAULT = "default"
MESH = "cache_aware+mesh"
SESSION_HEADERS = {VLLM_ROUTER: "X-Session-ID", SMG: "X-SMG-Routing-Key"}


@dataclass(frozen=True)
class Setting:
    """One configuration of a peer.

    Args:
        needs_session: whether the clients send a session header.
    """

    flags: tuple[str, ...] = ()
    needs_session: bool = False


def _policy(name: str, *flags: str, needs_session: bool = False) -> Setting:
    return Setting((f"--policy={name}", *flags), needs_session=needs_session)


_BALANCED = ("--balance-abs-threshold=2", "--balance-rel-threshold=1.2")
_UNPROTECTED = "--disable-worker-overload-protection"
"""By default, smg moves requests off a server with a full KV cache, which scatters their prefixes."""
SETTINGS: dict[str, dict[str, Setting]] = {
    VLLM_ROUTER: {
        "cache_aware": _policy("cache_aware"),
        "cache_aware+balanced": _policy("cache_aware", *_BALANCED),
        "consistent_hash": _policy("consistent_hash", needs_session=True),
        "sticky_least_loaded": _policy("sticky_least_loaded", needs_session=True),
        "power_of_two": _policy("power_of_two"),
    },
    SMG: {
        "cache_aware": _policy("cache_aware"),
        "cache_aware+balanced": _policy("cache_aware", *_BALANCED),
        "cache_aware+sticky": _policy("cache_aware", "--sticky-sessions", needs_session=True),
        "cache_aware+unprotected": _policy("cache_aware", _UNPROTECTED),
        MESH: _policy("cache_aware"),
        "consistent_hashing": _policy("consistent_hashing", needs_session=True),
        "manual": _policy("manual", "--assignment-mode=min_load", needs_session=True),
        "manual+min_group": _policy("manual", "--assignment-mode=min_group", needs_session=True),
        "manual+min_group+unprotected": _policy(
            "manual", "--assignment-mode=min_group", _UNPROTECTED, needs_session=True
        ),
        "prefix_hash": _policy("prefix_hash"),
        "least_load": _policy("least_load"),
        "power_of_two": _policy("power_of_two", "--power-of-two-load-metric=requests"),
    },
}


class Setup(NamedTuple):
    """Some instances of a router in one setting, in front of one fleet."""

    router: str
    instances: int = 1
    setting: str = DEFAULT

    def start(self, site: Site, workload: Workload) -> list[Instance]:
        """Start the instances. A peer gets its data-parallel mode if the servers have ranks."""
        if self.router == ENVOY:
            return routers.start_envoys(site, self.instances)
        if self.router == SERVE:
            return routers.start_serve(site, self.instances)
        if self.router in (TRIMTAB, PREVIOUS):
            start = routers.start_trimtab if self.router == TRIMTAB else routers.start_previous_release
            return start(site, self.instances)
        setting = SETTINGS[self.router][self.setting]
        flags = list(setting.flags)
        if self.router == SMG:
            flags += ["--dp-aware"] if workload.ranks > 1 else []
            return routers.start_smgs(site, self.instances, mesh=self.setting == MESH, flags=flags)
        flags.append(f"--intra-node-data-parallel-size={workload.ranks}")
        return routers.start_vllm_routers(site, self.instances, flags=flags)

    def headers(self, outcome: Outcome) -> dict[str, str]:
        """Return the session header if this setting needs one. Trimtab never gets it."""
        if self.router in SETTINGS and SETTINGS[self.router][self.setting].needs_session:
            return {SESSION_HEADERS[self.router]: outcome.turn.session}
        return {}
