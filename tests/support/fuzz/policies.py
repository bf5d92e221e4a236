"""Generate policy files: well-behaved ones, and extreme ones that may or may not pass validation."""

import json
from random import Random
from typing import Any

from support.fuzz.cluster import HOSTILE_NAMESPACE, SHARED
from support.fuzz.mutation import mutate

BENIGN_POLICIES = (f"{SHARED}/good", f"{SHARED}/plain")
_DURATIONS = ("1s", "15s", "1m", "1h", "364d")
_SIGNALS = ("latency", "latencyQuantile", "rate", "errors", "cpu", "memory", "utilisation", "inFlight", "queue")


def build_policy(key: str, **spec: Any) -> dict[str, Any]:
    """Build a policy with its own metrics, routing and concurrency limit."""
    namespace, _, name = key.partition("/")
    signals = {"rate": "team_rate", "latency": "team_latency", "inFlight": "team_in_flight"}
    queries = {signal: {"query": f"max by ($by) ({metric}{{$selector}})"} for signal, metric in signals.items()}
    return {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "instances": {"selector": {"service": name}},
            "signals": queries,
            "routing": {},
            "concurrency": {"queue": name},
            **spec,
        },
    }


def build_benign_policies() -> list[dict[str, Any]]:
    """Build two well-behaved policies: one with a Kubernetes workload, and one known only from its metrics."""
    good = build_policy(
        BENIGN_POLICIES[0],
        scaling={"scaleTargetRef": {"name": "good"}, "minReplicas": 3, "demand": {}},
        concurrency={"queue": "good", "adaptive": True},
    )
    good["spec"]["signals"]["cpu"] = {"query": "max by ($by) (pod_cpu{$pods})"}
    where = {
        "selector": {"service": "plain"},
        "key": "instance",
        "endpoint": "http://{instance}",
        "allow": ["10.0.0.0/8"],
    }
    return [good, build_policy(BENIGN_POLICIES[1], instances=where)]


def build_hostile_policy(rng: Random, number: int) -> dict[str, Any]:
    """Build a valid policy with values from the whole range that the schema allows."""
    key = f"{rng.choice((SHARED, HOSTILE_NAMESPACE))}/odd{number}"
    name = key.partition("/")[2]

    def time() -> str:
        return rng.choice(_DURATIONS)

    policy = build_policy(
        key, slo={"latency": time(), "quantile": rng.choice((1e-9, 0.5, 0.95, 0.999999)), "errors": rng.random()}
    )
    spec = policy["spec"]
    if rng.random() < 0.3:
        spec["instances"] |= {"key": "instance", "endpoint": "http://{instance}"}
    for signal in rng.sample(_SIGNALS, 3):
        spec["signals"][signal] = {
            "query": f"max by ($by) (team_{signal.lower()}{{{rng.choice(('$selector', '$pods'))}}})"
        }
    if rng.random() < 0.5:
        spec["signals"]["prometheus"] = f"http://theirs-{rng.randrange(4)}"
    if rng.random() < 0.2:
        spec["signals"]["preset"] = rng.choice(("vllm", "fastapi", "triton", "envoy", "kubernetes"))
    spec["routing"] = rng.choice(
        (
            None,
            {
                "floor": rng.random(),
                "maxShare": rng.choice((0.0, 0.01, 0.34, 0.5, 1.0)),
                "slowStart": time(),
                "ejectAfter": time(),
            },
        )
    )
    low, high = sorted(rng.choice((1, 2, 5, 200, 10_000, 10_000_000)) for _ in range(2))
    per_instance = min(high, rng.choice((1, 5, 10_000)))
    spec["concurrency"] = {
        "queue": name,
        "min": low,
        "max": high,
        "perInstance": per_instance,
        "adaptive": rng.random() < 0.5,
    }
    if rng.random() < 0.6:
        floors, ceilings = (sorted(rng.choice((1, 2, 3, 10, 100_000)) for _ in range(2)) for _ in range(2))
        bounds = {
            side: {"from": f, "to": max(f, c)}
            for side, f, c in zip(("minReplicas", "maxReplicas"), floors, ceilings, strict=True)
        }
        steps = {
            "replicas": rng.choice((1, 2, 100_000)),
            "every": rng.choice(("0s", "30s")),
            "lowerEvery": rng.choice(("0s", "5m")),
        }
        spec["scaling"] = {
            "scaleTargetRef": {"name": name},
            **bounds,
            "steps": steps,
            "demand": rng.choice((None, {}, {"drain": time()})),
        }
    if rng.random() < 0.05:  # collide with a well-behaved policy's name or queue
        policy["metadata"] = rng.choice((policy["metadata"], {"name": "good", "namespace": SHARED}))
        spec["concurrency"]["queue"] = "good"
    return policy


def serialize_policy(rng: Random, policy: dict[str, Any]) -> bytes:
    """Serialize a policy, corrupting it half of the time."""
    if rng.random() < 0.5:
        return json.dumps(policy).encode()
    body = json.dumps(mutate(rng, policy)).encode()
    if rng.random() < 0.1:
        place = rng.randrange(len(body))
        body = body[:place] + rng.choice((b"", b"\xff", b"&a *a", b"\n---\n", b"[" * 100)) + body[place + 1 :]
    return body
