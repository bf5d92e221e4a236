"""The settings in which each router is tried, and how to start it in one of them."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import yaml

from bench.llm_routing import routers
from bench.llm_routing.results import Outcome
from bench.llm_routing.routers import ENVOY, PREVIOUS, SERVE, SMG, TRIMTAB, VLLM_ROUTER, Instance, Site
from bench.llm_routing.workloads import Workload
from lab.llm.prompts import TOKENS_PER_WORD

PEERS = (VLLM_ROUTER, SMG, ENVOY)
ROUTERS = (TRIMTAB, SERVE, PREVIOUS, *PEERS)
DEFAULT = "default"
ADMISSION = "admission"
MESH = "cache_aware+mesh"
SESSION_HEADERS = {VLLM_ROUTER: "X-Session-ID", SMG: "X-SMG-Routing-Key"}
PRIORITY_SLOTS = 512
"""The batch slots of the whole fleet."""


@dataclass(frozen=True)
class Setting:
    """One configuration of a peer.

    Args:
        site_flags: returns the flags that depend on the clock, the fleet or a file.
        needs_session: whether the clients send a session header.
    """

    flags: tuple[str, ...] = ()
    site_flags: Callable[[Site, Workload], Sequence[str]] = lambda _site, _workload: ()
    needs_session: bool = False


def _program_scheduling_flags(site: Site, workload: Workload) -> list[str]:
    """Calibrate vllm-router's program scheduling with the servers' speed and cache size, in words and real time."""
    engine = workload.engine
    seconds = {
        "metrics_interval_seconds": 1.0,
        "queue_timeout_seconds": 600.0,
        "force_resume_timeout_seconds": 300.0,
        "paused_retention_ttl_seconds": 1800.0,
        "shared_prefix_freshness_warmup_seconds": 100.0,
        "max_acting_ttl_seconds": 30.0,
    }
    config = {
        **{name: value / site.speedup for name, value in seconds.items()},
        "program_scheduling_enable_key": "auto",
        "global_queue": True,
        "token_capacity_per_dp_rank": engine.kv_cache_tokens // TOKENS_PER_WORD,
        "prefill_cost_model": {
            "intercept_seconds": engine.overhead_seconds / site.speedup,
            "linear_seconds_per_1k_tokens": 1000 * TOKENS_PER_WORD * engine.prefill_token_seconds / site.speedup,
            "quadratic_seconds_per_1k_tokens_squared": 0.0,
            "decode_throughput_alpha": 0.15,
        },
        "decode_throughput_model": {
            "fixed_step_seconds": engine.overhead_seconds / site.speedup,
            "batch_step_seconds_per_request": engine.decode_token_seconds / site.speedup,
            "context_step_seconds_per_token": TOKENS_PER_WORD * engine.context_token_seconds / site.speedup,
        },
    }
    return ["--enable-program-scheduling", f"--program-scheduling-config-json={json.dumps(config)}"]


def _write_config(site: Site, flag: str, config: dict[str, Any]) -> str:
    path = site.folder / "smg.yaml"
    path.write_text(yaml.safe_dump(config))
    return f"{flag}={path}"


def _priority_flags(bulk_slots: int, site: Site, _workload: Workload) -> list[str]:
    """Reserve all but some slots of smg's priority scheduler for the default class."""

    def describe_class(reserved: int) -> dict[str, Any]:
        waits = {"queue_timeout_secs": 600, "starvation_threshold_secs": 600}
        return {"reserved_floor": reserved, "reserved_per_slot": 0.0, "queue_size": 1024, "can_preempt": False, **waits}

    classes = {name: describe_class(0) for name in ("system", "interactive", "bulk")}
    classes["default"] = describe_class(PRIORITY_SLOTS - bulk_slots)
    config_flag = _write_config(site, "--priority-scheduler-config", {"classes": classes})
    return ["--priority-scheduler-enabled", f"--max-concurrent-requests={PRIORITY_SLOTS}", config_flag]


def _tenant_class_flags(bulk_slots: int, site: Site, workload: Workload) -> list[str]:
    """Confine the flooding tenant to the bulk class, as an operator could who knows it in advance."""
    flags = _priority_flags(bulk_slots, site, workload)
    config = yaml.safe_load((site.folder / "smg.yaml").read_text())
    config["tenant_policies"] = {"header:background": {"max_class": "bulk"}}
    _write_config(site, "--priority-scheduler-config", config)
    return [*flags, "--trust-tenant-header", "--tenant-header-name=x-trimtab-tenant"]


def _policy(name: str, *flags: str, needs_session: bool = False) -> Setting:
    return Setting((f"--policy={name}", *flags), needs_session=needs_session)


_BALANCED = ("--balance-abs-threshold=2", "--balance-rel-threshold=1.2")
_STICKY = ("--policy=manual", "--assignment-mode=min_load")
SETTINGS: dict[str, dict[str, Setting]] = {
    VLLM_ROUTER: {
        "cache_aware": _policy("cache_aware"),
        "cache_aware+balanced": _policy("cache_aware", *_BALANCED),
        "consistent_hash": _policy("consistent_hash", needs_session=True),
        "sticky_least_loaded": _policy("sticky_least_loaded", needs_session=True),
        "power_of_two": _policy("power_of_two"),
        "program_scheduling": Setting(("--policy=consistent_hash",), _program_scheduling_flags, needs_session=True),
    },
    SMG: {
        "cache_aware": _policy("cache_aware"),
        "cache_aware+balanced": _policy("cache_aware", *_BALANCED),
        "cache_aware+sticky": _policy("cache_aware", "--sticky-sessions", needs_session=True),
        "cache_aware+shed": _policy("cache_aware", "--worker-overload-shed", "--worker-overload-waiting-requests=1"),
        MESH: _policy("cache_aware"),
        "consistent_hashing": _policy("consistent_hashing", needs_session=True),
        "manual": Setting(_STICKY, needs_session=True),
        "prefix_hash": _policy("prefix_hash"),
        "least_load": _policy("least_load"),
        "power_of_two": _policy("power_of_two", "--power-of-two-load-metric=requests"),
        **{
            f"limit={limit}": _policy("cache_aware", f"--max-concurrent-requests={limit}", "--queue-size=0")
            for limit in (32, 48, 64, 96)
        },
        **{f"priority={slots}": Setting(site_flags=partial(_priority_flags, slots)) for slots in (8, 16, 32)},
        **{f"tenant_class={slots}": Setting(site_flags=partial(_tenant_class_flags, slots)) for slots in (8, 16, 32)},
    },
}
"""The number in `priority` and `tenant_class` is the slots that the background may use."""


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
            return routers.start_serve(site, self.instances, has_admission=self.setting == ADMISSION)
        if self.router in (TRIMTAB, PREVIOUS):
            start = routers.start_trimtab if self.router == TRIMTAB else routers.start_previous_release
            return start(site, self.instances, spec={"admission": {}} if self.setting == ADMISSION else {})
        setting = SETTINGS[self.router][self.setting]
        flags = [*setting.flags, *setting.site_flags(site, workload)]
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
