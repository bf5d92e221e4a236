"""The router configurations that the admission benchmark compares."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from bench.llm_routing.results import PREVIOUS, SERVE, TRIMTAB
from bench.llm_routing.routers import (
    SMG,
    VLLM_ROUTER,
    Instance,
    Site,
    start_previous_release,
    start_serve,
    start_smgs,
    start_trimtab,
    start_vllm_routers,
)

ADMISSION = "admission"
PEERS = (SMG, VLLM_ROUTER)
ROUTERS = (TRIMTAB, ADMISSION, PREVIOUS, SERVE, *PEERS)
DEFAULT_SPEC: Mapping[str, Any] = {"admission": {}}
QUEUE_FLAGS = ("--queue-size=1000", "--queue-timeout-secs=1")
SHED_FLAGS = ("--worker-overload-shed", "--worker-overload-waiting-requests=1", "--load-monitor-interval=1")
"""smg's alternative to a limit: refuse requests while every server reports a queue."""
NO_KEEP_ALIVE_FLAG = "--sse-keepalive-secs=0"
"""The client would take a keep-alive comment from smg for the first token."""
SLOWEST_REFILL_FLAG = "--rate-limit-tokens-per-second=1"
"""vllm-router's limit is a token bucket, which by default also gains as many slots per second as the limit."""


@dataclass(frozen=True)
class Setup:
    """A router in front of one fleet.

    Args:
        variant: describes the flags or the policy in the report.
        flags: for the router's command line.
        spec_json: fields to merge into the `spec` of Trimtab's policy.
    """

    router: str
    gateways: int = 1
    variant: str = ""
    flags: tuple[str, ...] = ()
    spec_json: str = "{}"

    @property
    def name(self) -> str:
        return f"{self.router} {self.variant}".strip()

    @property
    def is_peer(self) -> bool:
        return self.router in PEERS

    def start(self, site: Site) -> list[Instance]:
        """Start the router's instances."""
        if self.router == SMG:
            return start_smgs(site, self.gateways, flags=(NO_KEEP_ALIVE_FLAG, *self.flags))
        if self.router == VLLM_ROUTER:
            return start_vllm_routers(site, self.gateways, flags=self.flags)
        if self.router == SERVE:
            return start_serve(site, self.gateways)
        start = start_previous_release if self.router == PREVIOUS else start_trimtab
        return start(site, self.gateways, flags=self.flags, spec=json.loads(self.spec_json))


def list_trimtab_setups(gateways: int, specs: Sequence[Mapping[str, Any]], flags: Sequence[str]) -> list[Setup]:
    """List Trimtab without admission control, its previous release with it, `serve`, and each change of the policy."""
    setups = [Setup(TRIMTAB, gateways), Setup(PREVIOUS, gateways, spec_json=json.dumps(DEFAULT_SPEC))]
    setups.append(Setup(SERVE, gateways))
    for spec in specs:
        variant = "" if spec == DEFAULT_SPEC else json.dumps(spec, separators=(",", ":")).replace('"', "")
        setups.append(Setup(ADMISSION, gateways, variant, tuple(flags), json.dumps({**DEFAULT_SPEC, **spec})))
    return setups


def list_peer_setups(limits: Sequence[int]) -> list[Setup]:
    """List one instance of each peer with its defaults, and with concurrency limits.

    vllm-router gets only the lowest limit, to show that it has no effect: a request gives up its slot when the response
    headers arrive, which is before the prefill.
    """
    setups = [Setup(SMG), Setup(SMG, variant="shed", flags=SHED_FLAGS)]
    for limit in limits:
        setups += [_limited(SMG, limit, has_queue=False), _limited(SMG, limit, has_queue=True)]
    limited = _limited(VLLM_ROUTER, min(limits), has_queue=True)
    return [*setups, Setup(VLLM_ROUTER), replace(limited, flags=(*limited.flags, SLOWEST_REFILL_FLAG))]


def _limited(router: str, limit: int, *, has_queue: bool) -> Setup:
    limit_flag = f"--max-concurrent-requests={limit}"
    if has_queue:
        return Setup(router, variant=f"limit={limit} queue", flags=(limit_flag, *QUEUE_FLAGS))
    return Setup(router, variant=f"limit={limit}", flags=(limit_flag, "--queue-size=0"))
