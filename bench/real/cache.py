"""Measure the prefix cache hits of two real vLLM servers behind the gateway.

The chats of `chats.py` run without a session header, with `routing.prefixAware` on and off. Each setting runs twice, in
opposite order. Hit rates come from vLLM's own counters. The benchmark also checks that the cache size in the ranking is
the one that vLLM logs at startup.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import urllib.request
from collections import Counter, defaultdict
from contextlib import ExitStack

import yaml

from bench.real.chats import SECONDS, SETTLE_SECONDS, Chats
from bench.real.environment import Environment
from bench.real.servers import PORT, install
from bench.report import Report
from lab.gateway import Gateway
from lab.latency import summarize_latencies
from lab.process import wait_until
from trimtab.contract import Keys, Ranking, parse_ranking

CACHE_COUNTER = re.compile(r"^vllm:prefix_cache_(queries|hits)_total\{.*\} (\S+)$", re.MULTILINE)
LOGGED_CACHE_SIZE = re.compile(r"KV cache size: ([\d,]+) tokens")
RANKING_TIMEOUT_SECONDS = 180.0


def read_ranking(environment: Environment) -> Ranking | None:
    """Return the published ranking, if there is one."""
    with environment.redis.client() as client:
        document = client.get(Keys(environment.policy.key).ranking)
    return parse_ranking(document) if document else None


def set_prefix_aware(environment: Environment, enabled: bool) -> None:
    """Edit the policy file, and wait until the ranking of all servers reflects the change."""
    path = environment.folder / "policies/policy.yaml"
    policy = yaml.safe_load(path.read_text())
    policy["spec"]["routing"]["prefixAware"] = enabled
    path.write_text(yaml.safe_dump(policy))

    def is_published() -> bool:
        ranking = read_ranking(environment)
        return bool(ranking) and ranking.prefix_aware == enabled and len(ranking.endpoints) == len(environment.hosts)

    wait_until(is_published, RANKING_TIMEOUT_SECONDS, f"a ranking with prefixAware: {enabled}")


def read_cache_counters(environment: Environment) -> Counter[str]:
    """Return the tokens of cache `queries` and `hits`, summed over the servers."""
    tokens: Counter[str] = Counter()
    for host in environment.hosts:
        with urllib.request.urlopen(f"http://{host}:{PORT}/metrics", timeout=30) as response:
            for name, value in CACHE_COUNTER.findall(response.read().decode()):
                tokens[name] += float(value)
    return tokens


async def run_chats(environment: Environment, gateway: Gateway) -> tuple[Counter[str], list[float]]:
    """Run the chats once, and return the increase of the cache counters and the TTFTs after the warm-up."""
    chats = Chats(gateway.url, environment.server.path)
    running = asyncio.create_task(chats.run(SETTLE_SECONDS + SECONDS))
    await asyncio.sleep(SETTLE_SECONDS)
    before = await asyncio.to_thread(read_cache_counters, environment)
    warm_up_requests = len(chats.first_tokens)
    await running
    after = await asyncio.to_thread(read_cache_counters, environment)
    return after - before, [ttft for _, ttft in chats.first_tokens[warm_up_requests:]]


def compare_settings(report: Report, environment: Environment, gateway: Gateway) -> None:
    """Compare the cache hit rate and the TTFT with and without cache-aware routing."""
    tokens: dict[bool, Counter[str]] = defaultdict(Counter)
    ttfts: dict[bool, list[float]] = defaultdict(list)
    for enabled in (True, False, False, True):
        set_prefix_aware(environment, enabled)
        run_tokens, run_ttfts = asyncio.run(run_chats(environment, gateway))
        print(f"prefixAware {enabled}: {run_tokens['hits']:.0f} of {run_tokens['queries']:.0f} tokens hit", flush=True)
        tokens[enabled] += run_tokens
        ttfts[enabled] += run_ttfts
    hit_rates = {enabled: counts["hits"] / counts["queries"] for enabled, counts in tokens.items()}
    for enabled, hit_rate in hit_rates.items():
        stats = summarize_latencies(ttfts[enabled])
        report.row(
            prefixAware=str(enabled).lower(),
            hits_pct=100 * hit_rate,
            answered_per_s=stats.count / (2 * SECONDS),
            ttft_p50_s=stats.p50,
            ttft_p95_s=stats.p95,
        )
    gain_points = 100 * (hit_rates[True] - hit_rates[False])
    report.check("gain in hit rate, percentage points", gain_points, "> 0", gain_points > 0)


def check_cache_sizes(report: Report, environment: Environment) -> None:
    """Check each server's `cache_tokens` in the ranking against its startup log."""
    published = {endpoint.endpoint: endpoint.cache_tokens for endpoint in read_ranking(environment).endpoints}
    for number, (host, server) in enumerate(zip(environment.hosts, environment.servers, strict=True)):
        logged = int(LOGGED_CACHE_SIZE.search(server.log.read_text())[1].replace(",", ""))
        cache_tokens = published[f"http://{host}:{PORT}"]
        report.check(f"cache_tokens of server {number}", cache_tokens, f"{logged}, as logged", cache_tokens == logged)


def main(argv: list[str]) -> int:
    argparse.ArgumentParser("python -m bench vllm-cache", description=__doc__).parse_args(argv)
    programs, version = install("vllm")
    report = Report(f"prefix cache hits, {version}")
    with ExitStack() as stack:
        environment = Environment("chats", programs, stack)
        set_prefix_aware(environment, enabled=True)
        gateway = Gateway(environment.folder / "gateway", environment.policy.key, environment.redis.url)
        compare_settings(report, environment, stack.enter_context(gateway))
        check_cache_sizes(report, environment)
    return report.finish()
