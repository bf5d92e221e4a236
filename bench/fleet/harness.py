"""Run one load-balancing scenario: identical fleets and arrivals, with one server per fleet slowed midway."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

from lab.fleet import Fleet, Server, ServerSpec, free_network
from lab.jsonl import JsonLinesTail
from lab.load import LEAST_IN_FLIGHT, ROUND_ROBIN, TRIMTAB, LoadPlan, Phase
from lab.ports import free_port
from lab.process import LabError, Process, http_ready, wait_until
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer

SIDES = (ROUND_ROBIN, LEAST_IN_FLIGHT, TRIMTAB)
WARM_UP, BEFORE, AFTER = "warm-up", "before", "after"
SLOWDOWN = 4.0
NAMESPACE = "models"
POLICY = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: SERVICE, namespace: models}
spec:
  interval: 5s                      # a third of the default, so that a run takes about a minute
  instances:
    selector: {namespace: models, service: SERVICE}
    endpoint: "http://{instance}"
  signals:
    preset: fastapi
    window: 10s
    freshFor: 20s
    utilisation:
      query: >-
        sum by ($by) (rate(model_slot_busy_seconds_total{$selector}[$window]))
        / sum by ($by) (model_slots{$selector})
  slo: {latency: 1s, quantile: 0.95, errors: 1%}
  routing: {}
"""


@dataclass(frozen=True, slots=True)
class Scenario:
    """The parameters of one run.

    Args:
        server_specs: the servers of each fleet. The first is slowed down.
        rate: the constant requests/s sent to each load balancer.
        seconds: the durations of the warm-up, and of the phases before and after the slowdown.
        slowdown_factor: the slowdown factor.
    """

    server_specs: tuple[ServerSpec, ...]
    rate: float
    seconds: tuple[float, float, float] = (15.0, 20.0, 40.0)
    slowdown_factor: float = SLOWDOWN

    def phases(self) -> tuple[Phase, ...]:
        """Return the load generator's phases."""
        names = (WARM_UP, BEFORE, AFTER)
        return tuple(Phase(name, seconds, self.rate) for name, seconds in zip(names, self.seconds, strict=True))


ProxyLauncher = Callable[[Sequence[str], str, Path], AbstractContextManager[Sequence[str]]]
"""Starts proxies for a fleet, given its endpoints, the Redis URL and a folder. Yields the URLs for clients."""


def run_scenario(
    run_spec: Scenario,
    seed: int,
    folder: Path,
    *,
    sides: Sequence[str] = SIDES,
    ranked: Mapping[str, str] = MappingProxyType({TRIMTAB: "model-service"}),
    proxies: Mapping[str, ProxyLauncher] = MappingProxyType({}),
) -> list[dict[str, Any]]:
    """Run a scenario and return the load generator's rows.

    Args:
        run_spec: the fleet, load and slowdown.
        seed: the random seed of the arrivals.
        folder: a new folder for logs and configuration.
        sides: the load balancers to compare, each with its own fleet.
        ranked: the service name of each load balancer that uses the controller's ranking.
        proxies: the proxies in front of a load balancer's fleet, if any.

    Raises:
        LabError: a component did not start, or the load generator failed.
    """
    folder.mkdir()
    with start_environment(run_spec, folder, sides, ranked, proxies) as environment:
        plan = LoadPlan(
            phases=run_spec.phases(),
            contestants={side: str(folder / f"{side}.json") for side in sides},
            redis_url=environment.redis.url,
            policy=f"{NAMESPACE}/{ranked[TRIMTAB]}",
            seed=seed,
        )
        plan.write(folder / "plan.json")
        rows = folder / "rows.jsonl"
        command = [sys.executable, "-m", "lab.load", str(folder / "plan.json")]
        with Process.start("the load generator", command, log=folder / "load.log", stdout=rows) as load:
            _slow_down(environment.fleets, run_spec, JsonLinesTail(rows), load)
            if load.wait(sum(run_spec.seconds) + 60.0) != 0:
                raise LabError("the load generator failed: " + " ".join(load.last_lines()))
        return [json.loads(line) for line in rows.read_text(encoding="utf-8").splitlines()]


def _slow_down(fleets: Sequence[Sequence[Server]], run_spec: Scenario, tail: JsonLinesTail, load: Process) -> None:
    """Wait until the slowdown is due, then slow down the first server of each fleet."""
    start_times: list[float] = []

    def started() -> bool:
        start_times.extend(row["at"] for row in tail.read() if row["kind"] == "start")
        return bool(start_times) or not load.running()

    wait_until(started, 30.0, "the load")
    if start_times:
        load.wait(max(0.0, start_times[0] + run_spec.seconds[0] + run_spec.seconds[1] - time.time()))
    for first, *_ in fleets:
        first.control(speed=first.spec.speed / run_spec.slowdown_factor)


@dataclass
class Environment:
    """The running fleets, Redis and controller. A caller that kills the controller may start a new one."""

    fleets: list[list[Server]]
    redis: RedisServer
    start_controller: Callable[[], Process]
    controller: Process

    def stop(self) -> None:
        """Stop the current controller process."""
        self.controller.stop()


@contextmanager
def start_environment(
    run_spec: Scenario,
    folder: Path,
    sides: Sequence[str],
    ranked: Mapping[str, str],
    proxies: Mapping[str, ProxyLauncher] = MappingProxyType({}),
) -> Iterator[Environment]:
    """Start the fleets, Prometheus, Redis and the controller, without Kubernetes or load."""
    with ExitStack() as stack:
        port = free_port()
        network = free_network(port, fleets=len(sides))
        policies = folder / "policies"
        policies.mkdir()
        fleets, targets = {}, []
        for number, side in enumerate(sides):
            fleet = stack.enter_context(Fleet(folder / side, f"{network}.{number}", port, run_spec.server_specs))
            fleets[side] = [fleet.start(f"server-{i}") for i in range(len(run_spec.server_specs))]
            if service := ranked.get(side):  # the baselines use no metrics
                labels = {"namespace": NAMESPACE, "service": service}
                targets += [Target(server.address, {"pod": server.name, **labels}) for server in fleets[side]]
                (policies / f"{service}.yaml").write_text(POLICY.replace("SERVICE", service), encoding="utf-8")
        prometheus = stack.enter_context(PrometheusServer.start(folder / "prometheus", targets=targets))
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        listen = f"127.0.0.1:{free_port()}"
        flags = [f"--policies={policies}", f"--prometheus-url={prometheus.url}", f"--redis-url={redis.url}"]
        flags += ["--kubernetes=off", f"--listen={listen}", "--log-format=json", f"--journal={folder / 'journal'}"]
        # No ranking yet: servers without traffic have no series. Until there is one, the balancer uses its fallback.
        start_controller = partial(
            Process.start,
            "the controller",
            [sys.executable, "-m", "controller", "run", *flags],
            log=folder / "controller.log",
            ready=http_ready(f"http://{listen}/healthz"),
        )
        environment = Environment(list(fleets.values()), redis, start_controller, start_controller())
        stack.callback(environment.stop)
        for side, servers in fleets.items():
            endpoints: Sequence[str] = [server.endpoint for server in servers]
            if side in proxies:
                endpoints = stack.enter_context(proxies[side](endpoints, redis.url, folder / side))
            (folder / f"{side}.json").write_text(json.dumps(endpoints), encoding="utf-8")
        yield environment
