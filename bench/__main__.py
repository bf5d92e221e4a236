"""Run a benchmark: `python -m bench SCENARIO [flags]`. bench/README.md describes the methods."""

from __future__ import annotations

import argparse
import sys
from importlib import import_module
from subprocess import CalledProcessError

from lab.process import LabError

SCENARIOS = {
    "capacity": ("llm_routing.capacity", "the highest load within the SLO, beside Dynamo, vllm-router, smg and Envoy"),
    "random-routing": ("random_routing.comparison", "random scenes, beside least-request and the previous release"),
    "disaggregation": ("disaggregation.goodput", "separate prefill and decode servers, beside vllm-router and smg"),
    "router-cpu": ("llm_routing.cpu", "CPU time per request, beside other routers and the previous release"),
    "large-fleets": (
        "llm_routing.large_fleets",
        "a shortlist beside a full scan: CPU time, and goodput on 256 servers",
    ),
    "request-cost": ("request_cost", "the CPU time and ceiling for small requests and chats, with each --balancer"),
    "gateway-ceiling": ("llm_routing.ceiling", "the chats per second that one gateway routes to 4 and 1,000 servers"),
    "feature-cpu": ("feature_cpu", "CPU time per request of `serve` with TLS, keys, a log and traces, and without"),
    "tick-cost": ("tick_cost.run", "the controller's CPU time and memory for each tick, at 10 to 1,000 policies"),
    "random-fleets": ("admission.random_fleets", "admission control beside its absence, on random fleets and traffic"),
    "jobs": ("admission.jobs", "how soon a job finishes without an SLO, beside least connections"),
    "model-swaps": ("model_swaps.comparison", "servers that swap models, beside one FIFO queue and a hash"),
    "model-swaps-live": ("model_swaps.live", "a few of those scenes in real time, beside HAProxy"),
    "ollama-swaps": ("model_swaps.real_servers", "bursts for three models on real Ollama and llama.cpp, beside none"),
    "model-backlogs": ("model_swaps.backlogs", "stored jobs on such servers, beside one FIFO queue and a hash"),
    "busy-servers": ("plain_fleets.busy_servers", "whether stated slots are exact, behind one gateway and three"),
    "job-storage": ("http_jobs.large_results", "memory and restart time with 10 GB of results, or a full disk"),
    "job-list": ("http_jobs.listing", "a page of the list of jobs, with 1,000 and 100,000 stored"),
    "job-crashes": ("http_jobs.crashes", "jobs over HTTP on a real model, while each process is killed twice"),
    "replace": ("replacement", "failed requests and lost jobs while `serve --replace` takes over under load"),
    "batch-size": ("http_jobs.batch_size", "the time and memory of batches of 5,000 and 50,000 lines"),
    "prefix-order": ("http_jobs.prefix_order", "shuffled and sorted questions on shared documents, in real time"),
    "queue": ("request_queue.cpu", "the request queue's CPU time per job, beside BullMQ and Celery"),
    "queue-outages": ("request_queue.outages", "a worker's backoff beside its absence, in random outages"),
    "job-backlog": ("plain_fleets.job_backlog", "throughput of `serve --jobs`, and interactive waits beside it"),
    "gateway-latency": ("gateway_latency", "latency of a service that is not an LLM, beside Envoy least-request"),
    "scaling": ("scaling.comparison", "SLO violations and cost beside KEDA and CPU targets, also on the first day"),
    "scaling-random": ("scaling.random_scenes", "random servers and traffic, beside a clairvoyant and a fixed fleet"),
    "scaling-peers": ("scaling.peers.comparison", "servers with slots, beside models of Knative, Ray Serve and KEDA"),
    "scaling-days": ("scaling.days", "days of a real trace, beside a clairvoyant and a fixed fleet"),
    "scaling-situations": ("scaling.situations", "changing request costs, long requests and an hourly peak"),
    "scaling-rules": ("scaling.rules", "each scaling rule beside its absence"),
    "scaling-admission": ("scaling.admission", "how soon a fleet scales up with and without admission control"),
    "scaling-pools": ("scaling.pools", "a prefill and a decode pool under a changing mix, beside fixed pools"),
    "scaling-shared": ("scaling.shared_gpus", "models that share a GPU pool, beside PriorityClasses and a fixed split"),
    "scaling-batch": ("scaling.batch_job", "autoscaling beside an endless batch job"),
    "vllm-cache": ("real.cache", "prefix cache hits on two real vLLM servers"),
    "vllm-admission": ("real.admission", "admission control on real vLLM, at half of its capacity and at twice it"),
    "fastapi-admission": ("real.fastapi_admission", "the same on a real embedding model behind FastAPI"),
    "vllm-withheld": ("real.withheld", "admission control while real vLLM withholds tool calls"),
    "vllm-nixl": ("real.nixl", "prefill and decode servers on real vLLM: transfers, answers and stranded blocks"),
    "key-roles": ("real.key_roles", "every route of real vLLM with an application's key, with and without the picker"),
    "litellm": ("real.litellm", "the manual's example of LiteLLM in front of the gateway, with the real proxy"),
    "clients": ("real.clients", "vllm bench serve, aiperf and OpenAI's SDK with default flags, beside nginx"),
    "recipe": ("real.recipe", "check the command with which the manual has users measure their own GPUs"),
    "polling": ("real.polling", "what reading the servers' load costs real vLLM and the picker"),
    "replay-example": ("replay.example", "regenerate the history of `trimtab replay --example`"),
}
"""Each scenario's module, which has `main(argv: list[str]) -> int`, and its summary."""


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(
        "python -m bench",
        usage="%(prog)s SCENARIO [flags]",
        description="Run a benchmark. It exits with 1 if a target is missed. SCENARIO --help lists its flags.",
        epilog="scenarios:\n" + "\n".join(f"  {name:20}{summary}" for name, (_, summary) in SCENARIOS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("scenario", choices=SCENARIOS, metavar="SCENARIO", help="one of those below")
    scenario = parser.parse_args(argv[:1] or ["--help"]).scenario
    try:
        return import_module(f"bench.{SCENARIOS[scenario][0]}").main(argv[1:])
    except (LabError, CalledProcessError) as error:
        print(f"{scenario}: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
