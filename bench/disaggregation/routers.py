"""Start each router in front of a prefill and a decode pool."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import httpx

from bench.disaggregation.workloads import POOL_SIZE
from bench.llm_routing.routers import SMG, TRIMTAB, VLLM_ROUTER, Site, start_smgs, start_vllm_routers
from lab.serve import Serve

TTFT_SECONDS = 3.0
ITL_SECONDS = 0.035
"""About 1.5 times a full batch's step. Only a target this tight is a reason to disaggregate."""


class Setup(NamedTuple):
    """A router and its setting, which for a peer is `PREFILL_POLICY/DECODE_POLICY`."""

    router: str
    setting: str

    def start(self, site: Site) -> str:
        """Start the router, and return its URL."""
        roles = [f"--prefill={url}" for url in site.servers[:POOL_SIZE]]
        roles += [f"--decode={url}" for url in site.servers[POOL_SIZE:]]
        if self.router == TRIMTAB:
            slo = f"--slo=ttft={site.duration(TTFT_SECONDS)},itl={site.duration(ITL_SECONDS)}"
            flags = {WITH_SLO: [slo], SPLIT_ALL: ["--prefill-min-bytes=0"]}.get(self, [])
            arguments = site.servers if self == NO_ROLES else [*roles, *flags]
            return site.stack.enter_context(Serve(site.folder / "serve.log", *arguments)).url
        policies, _, is_balanced = self.setting.partition("+")
        prefill_policy, decode_policy = policies.split("/")
        flags = [*roles, f"--prefill-policy={prefill_policy}", f"--decode-policy={decode_policy}"]
        if is_balanced:
            flags += ["--balance-abs-threshold=2", "--balance-rel-threshold=1.2"]
        site = replace(site, servers=())
        if self.router == VLLM_ROUTER:
            return start_vllm_routers(site, 1, flags=[*flags, "--vllm-pd-disaggregation"])[0].url
        flags += ["--pd-disaggregation", "--assignment-mode=min_load", "--power-of-two-load-metric=requests"]
        if prefill_policy == "manual":
            flags.append("--disable-worker-overload-protection")  # it moves sessions away from their caches
        url = start_smgs(site, 1, flags=flags)[0].url
        _declare_connector(url)
        return url


def _declare_connector(smg_url: str) -> None:
    """Tell smg that its workers use NIXL, which it cannot discover over HTTP."""
    with httpx.Client(base_url=smg_url, timeout=30.0, trust_env=False) as client:
        for worker in client.get("/workers").json()["workers"]:
            spec = {"url": worker["url"], "worker_type": worker["worker_type"], "kv_connector": "NixlConnector"}
            client.put(f"/workers/{worker['id']}", json=spec).raise_for_status()


SPLIT = Setup(TRIMTAB, "roles")
WITH_SLO = Setup(TRIMTAB, "roles+slo")
SPLIT_ALL = Setup(TRIMTAB, "roles+min-bytes=0")
NO_ROLES = Setup(TRIMTAB, "no roles")
SETUPS = (
    SPLIT,
    WITH_SLO,
    SPLIT_ALL,
    NO_ROLES,
    Setup(VLLM_ROUTER, "cache_aware/power_of_two+balanced"),
    Setup(VLLM_ROUTER, "sticky_least_loaded/sticky_least_loaded"),
    Setup(VLLM_ROUTER, "power_of_two/power_of_two"),
    Setup(SMG, "cache_aware/cache_aware"),
    Setup(SMG, "manual/power_of_two"),
    Setup(SMG, "power_of_two/power_of_two"),
)
