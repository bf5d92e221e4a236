"""The first-day suite: the first five commands of docs/install.md, on a laptop that has only a kubeconfig."""

import base64
import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import yaml
from redis import Redis

from lab.e2e import history
from lab.e2e.clients import PredictionLoad
from lab.e2e.cluster import READY_TIMEOUT_SECONDS, Cluster, Deployment
from lab.e2e.commands import E2eError, poll, report, run, wait_for
from lab.e2e.images import PROMETHEUS_IMAGE
from lab.e2e.install import first_day_commands
from lab.e2e.laptop import Laptop
from lab.e2e.load import send_chat
from lab.e2e.node import publish_service_names
from lab.e2e.paths import LOGS, STATE
from lab.e2e.pods import Pod
from lab.e2e.server import PORT
from lab.e2e.verdict import OK, Route, ScalingVerdict
from trimtab import RequestQueue
from trimtab.contract import Keys, parse_ranking

NAMESPACE = "assistants"
MODEL = Deployment("chat", 2, NAMESPACE)
POLICY = f"{NAMESPACE}/{MODEL.name}"
CONTROLLER = Deployment("trimtab", 1, NAMESPACE)
LEADER_AND_STANDBY = Deployment("trimtab", 2, NAMESPACE)
GATEWAY = Deployment("trimtab-gateway", 2, NAMESPACE)
PROMETHEUS = Deployment("prometheus-server", 1, "observability")
DECOY = Deployment("cost-prometheus", 1, "billing")
"""Scrapes no model server, and comes first in any list."""
INITIAL_BOUNDS = (1, 3)
BOUNDS = (2, 6)
"""Those of the manual's `--replicas`."""
RPS = 1.0
OUTPUT_TOKENS = 50
QUEUED_JOBS = 7
PAYLOAD = "a confidential prompt"
OUTAGE_SECONDS = 5.0
"""How long `replay` runs without any Prometheus pod, before the new one is created."""
REPLAY_TIMEOUT_SECONDS = 180.0
MEASURED_SLO = re.compile(r"p95 TTFT [\d.]+ s, target 1 s")
FIRST_WEIGHT = "none -> 0."
"""What `plan` shows for a pod if it does not know the controller's ranking."""
PASSWORD_COMMAND = re.compile(r"kubectl .*create secret .*trimtab-redis.*")


def run_first_day_suite(cluster: Cluster) -> Iterator[ScalingVerdict]:
    """Yield the verdict of each check. The cluster must be empty, and is so again afterwards."""
    report("starting a model with a history, and two Prometheus servers")
    _deploy(cluster)
    address = f"{cluster.service_ip(MODEL.name, NAMESPACE)}:{PORT}"
    with PredictionLoad(partial(send_chat, address, Route.SERVICE, OUTPUT_TOKENS), RPS):
        yield from FirstDayChecks(cluster).run()
    _remove(cluster)


class FirstDayChecks:
    """Checks from the user's side. Each continues from the state that the one before it left."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._laptop = Laptop()
        self._fleet = self._laptop.home / "fleet"

    def run(self) -> Iterator[ScalingVerdict]:
        """Yield the verdicts."""
        replay, init, apply, status, explain = first_day_commands()
        yield self._check_replay(replay)
        yield self._check_init(init)
        yield self._check_installation(apply, status, explain)
        yield self._check_status(status)
        yield self._check_explain(explain)
        yield self._check_plan()
        yield self._check_replaced_prometheus(replay)
        self._add_standby_and_queue(apply)
        yield self._check_controller_commands("with a standby")
        self._replace_leader()
        yield self._check_controller_commands("after a failover")

    def _check_replay(self, command: str) -> ScalingVerdict:
        started_at = time.monotonic()
        output = self._laptop.read_terminal(command)
        expectations = {
            "it names the Prometheus with the model servers": _host(PROMETHEUS) in output,
            "the service has a row": find_row(output, POLICY),
            "it suggests an `init` command": "trimtab init " in output,
        }
        return judge("replay", expectations, f"{history.HOURS} hours in {time.monotonic() - started_at:.0f} s")

    def _check_init(self, command: str) -> ScalingVerdict:
        """Run `init`, and then the command that it prints for the password of its Redis."""
        password_command = PASSWORD_COMMAND.search(self._laptop.read_terminal(command))
        if password_command is None:
            raise E2eError("`init` printed no command that creates the Redis password; see commands.log")
        self._laptop.run(password_command[0])
        installation = self._laptop.run("kubectl kustomize fleet")
        kinds = {document["kind"] for document in yaml.safe_load_all(installation)}
        expectations = {
            "the controller gets the Prometheus that was read": _host(PROMETHEUS) in installation,
            "`fleet/` has no Secret": "Secret" not in kinds,
        }
        return judge("init, and the password", expectations)

    def _check_installation(self, apply: str, status: str, explain: str) -> ScalingVerdict:
        """Run the last three commands without a pause, as if they were pasted, and wait for their effect."""
        self._laptop.run(apply)
        started_at = time.monotonic()
        publish_service_names(self._cluster.api)
        first_outputs = [self._laptop.run(command) for command in (status, explain)]
        poll(lambda: self._read_bounds() == BOUNDS, READY_TIMEOUT_SECONDS, interval_seconds=1)
        low, high = self._read_bounds()
        measured = f"HPA {low}-{high} after {time.monotonic() - started_at:.0f} s"
        expectations = {
            "the commands wait for the controller": all(POLICY in output for output in first_outputs),
            "the HPA has the bounds of `--replicas`": (low, high) == BOUNDS,
            "the gateway serves a chat": poll(self._is_gateway_serving, READY_TIMEOUT_SECONDS, interval_seconds=1),
        }
        return judge("apply, status and explain at once", expectations, measured)

    def _check_status(self, command: str) -> ScalingVerdict:
        self._wait_for_ranking()
        started_at = time.monotonic()
        output = self._laptop.run(command)
        expectations = {
            "the policy is enforced": f"{POLICY} (enforce)" in output,
            "each pod is ranked with its address": all(f"//{pod.ip}:{PORT}" in output for pod in self._model_pods()),
            "it shows the HPA's bounds": f"{BOUNDS[0]}-{BOUNDS[1]} replicas" in output,
        }
        return judge("status", expectations, f"{time.monotonic() - started_at:.1f} s")

    def _check_explain(self, command: str) -> ScalingVerdict:
        output = self._laptop.run(command)
        expectations = {
            "it shows each pod's signals": self._names_every_pod(output),
            "it shows the write of the maximum": re.search(rf"maxReplicas.*\b{BOUNDS[1]}\b", output),
        }
        return judge("explain", expectations)

    def _check_plan(self) -> ScalingVerdict:
        output = self._laptop.read_terminal("trimtab plan")
        expectations = {
            "it measures the SLO": MEASURED_SLO.search(output),
            "it continues from the published weights": FIRST_WEIGHT not in output,
        }
        return judge("plan", expectations)

    def _check_replaced_prometheus(self, command: str) -> ScalingVerdict:
        """Remove Prometheus's pod once `replay` has chosen it. The command is paused meanwhile, so it cannot finish."""
        with self._laptop.start(command) as process:
            assert process.stdout is not None  # noqa: S101 - for the type checker
            try:
                output = process.stdout.readline()
                os.killpg(process.pid, signal.SIGSTOP)
                self._cluster.stop(PROMETHEUS)
                os.killpg(process.pid, signal.SIGCONT)
                time.sleep(OUTAGE_SECONDS)
                has_waited = process.poll() is None
                self._cluster.start(PROMETHEUS)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(REPLAY_TIMEOUT_SECONDS)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            output += process.stdout.read()
        (LOGS / "replay-with-a-replaced-pod.txt").write_text(output)
        expectations = {
            "it waits for the new pod": has_waited,
            "it succeeds": process.returncode == 0,
            "the service has a row": find_row(output, POLICY),
        }
        return judge("replay while Prometheus is replaced", expectations)

    def _add_standby_and_queue(self, apply: str) -> None:
        """Add the component `leader-election`, give the policy a queue, and fill that with jobs."""
        kustomization_file = self._fleet / "kustomization.yaml"
        kustomization = yaml.safe_load(kustomization_file.read_text())
        components = kustomization["components"][0].rpartition("/")[0]
        kustomization["components"].append(f"{components}/leader-election")
        kustomization_file.write_text(yaml.safe_dump(kustomization))
        policy_file = self._fleet / f"{NAMESPACE}.{MODEL.name}.yaml"
        policy = yaml.safe_load(policy_file.read_text())
        policy["spec"]["concurrency"] = {"perInstance": 32}
        policy_file.write_text(yaml.safe_dump(policy))
        old_pods = self._cluster.pods.of(CONTROLLER.name)
        self._laptop.run(apply)
        self._cluster.wait_until_replaced(LEADER_AND_STANDBY, old_pods)
        self._cluster.wait_until_gone(old_pods)
        self._wait_for_ranking()
        with RequestQueue(POLICY, redis=self._redis_url()) as queue:
            for _ in range(QUEUED_JOBS):
                queue.enqueue(PAYLOAD.encode())

    def _replace_leader(self) -> None:
        leader = self._cluster.pods.get(self._read_leader())
        run("kubectl", "delete", "pod", f"--namespace={NAMESPACE}", leader.name)
        self._cluster.wait_until_replaced(LEADER_AND_STANDBY, [leader])
        self._wait_for_ranking()

    def _check_controller_commands(self, check: str) -> ScalingVerdict:
        """Require that the commands show the leader's data once, although two pods could answer."""
        status = self._laptop.run("trimtab status --output=json")
        explanation = self._laptop.run(f"trimtab explain {MODEL.name} --output=json")
        queues = self._laptop.run("trimtab queue --output=json")
        plan = self._laptop.read_terminal("trimtab plan")
        policies = [policy["policy"] for policy in json.loads(status)["policies"]]
        backlogs = [queue["backlog"] for queue in json.loads(queues)["queues"]]
        outputs = status + explanation + queues + plan
        files = "".join(path.read_text() for path in self._fleet.rglob("*") if path.is_file())
        expectations = {
            "`status` lists the policy once": policies == [POLICY],
            "`status` ranks each pod": self._names_every_pod(status),
            "`explain` shows each pod": self._names_every_pod(explanation),
            "`queue` counts the jobs once": backlogs == [QUEUED_JOBS],
            "`plan` continues from the published weights": MEASURED_SLO.search(plan) and FIRST_WEIGHT not in plan,
            "no output has a payload": PAYLOAD not in outputs,
            "neither an output nor `fleet/` has the password": self._read_password() not in outputs + files,
        }
        return judge(f"status, explain, queue and plan {check}", expectations)

    def _wait_for_ranking(self) -> None:
        """Wait until the leader has published a ranking, and so has had a tick."""
        started_at = time.time()
        with Redis.from_url(self._redis_url(), decode_responses=True) as redis:

            def is_published() -> bool:
                text = redis.get(Keys(POLICY).ranking)
                return text is not None and parse_ranking(str(text)).published_at > started_at

            wait_for("the leader's ranking", is_published, READY_TIMEOUT_SECONDS, interval_seconds=1)

    def _is_gateway_serving(self) -> bool:
        return send_chat(self._cluster.service_ip(GATEWAY.name, NAMESPACE), Route.GATEWAY, OUTPUT_TOKENS) == OK

    def _model_pods(self) -> list[Pod]:
        return self._cluster.pods.serving(MODEL.name)

    def _names_every_pod(self, output: str) -> bool:
        return all(pod.name in output for pod in self._model_pods())

    def _read_bounds(self) -> tuple[int, int]:
        spec = self._get("/apis/autoscaling/v2", f"horizontalpodautoscalers/{MODEL.name}")["spec"]
        return spec["minReplicas"], spec["maxReplicas"]

    def _read_leader(self) -> str:
        """Return the name of the leader's pod, with which the Lease's holder begins."""
        holder: str = self._get("/apis/coordination.k8s.io/v1", "leases/trimtab-controller")["spec"]["holderIdentity"]
        return holder.partition("_")[0]

    def _read_password(self) -> str:
        return base64.b64decode(self._get("/api/v1", "secrets/trimtab-redis")["data"]["password"]).decode()

    def _redis_url(self) -> str:
        return f"redis://:{self._read_password()}@{self._cluster.service_ip('trimtab-redis', NAMESPACE)}:6379/0"

    def _get(self, group: str, resource: str) -> Any:
        return self._cluster.api.get(f"{group}/namespaces/{NAMESPACE}/{resource}")


def judge(check: str, expectations: Mapping[str, object], measured: str = "") -> ScalingVerdict:
    """Require that every expectation is true."""
    unmet = [expectation for expectation, holds in expectations.items() if not holds]
    count = f"{len(expectations) - len(unmet)} of {len(expectations)} checks"
    failure = "; ".join(f"expected that {expectation}" for expectation in unmet)
    return ScalingVerdict(check, f"{count}, {measured}" if measured else count, failure)


def find_row(output: str, policy: str) -> re.Match[str] | None:
    """Find a service's row with figures in the summary of `replay`."""
    return re.search(rf"^{policy} +\d", output, re.MULTILINE)


def _host(prometheus: Deployment) -> str:
    return f"//{prometheus.name}.{prometheus.namespace}"


def _deploy(cluster: Cluster) -> None:
    cluster.deploy_fleet(MODEL, *INITIAL_BOUNDS)
    cluster.add_volume("first-day-redis")
    history.write_history(STATE / PROMETHEUS.name, MODEL, cluster.pods.serving(MODEL.name))
    for prometheus, scraped_namespace in ((PROMETHEUS, NAMESPACE), (DECOY, DECOY.namespace)):
        cluster.apply(
            "prometheus.yaml",
            name=prometheus.name,
            namespace=prometheus.namespace,
            scraped_namespace=scraped_namespace,
            scrape_seconds=history.SCRAPE_SECONDS,
            data=STATE / prometheus.name,
            prometheus_image=PROMETHEUS_IMAGE,
        )
    cluster.wait_until_ready(PROMETHEUS, DECOY)


def _remove(cluster: Cluster) -> None:
    """Delete the suite's namespaces, so that the commands of later suites find nothing in them."""
    namespaces = (NAMESPACE, PROMETHEUS.namespace, DECOY.namespace)
    cluster.scale(GATEWAY, 0)
    cluster.kill(cluster.pods.of(GATEWAY.name))
    run("kubectl", "delete", "namespace", *namespaces)
