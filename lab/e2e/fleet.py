"""An installation from the files that `trimtab init` writes for the FastAPI models of a namespace."""

import json
import re
from collections.abc import Callable
from typing import Any

import yaml

from lab.e2e.cluster import REDIS, Cluster, Deployment
from lab.e2e.commands import E2eError, run, wait_for
from lab.e2e.images import TRIMTAB_IMAGE
from lab.e2e.install import SCRAPES_BEFORE_INIT, run_in_shell
from lab.e2e.paths import LOGS, SOURCE

METRICS_TIMEOUT_SECONDS = 330.0


class Fleet:
    """The folder that `init` writes, and the controller that it installs in the models' namespace."""

    def __init__(self, cluster: Cluster, controller: Deployment, folder_name: str = "") -> None:
        self._cluster = cluster
        self._controller = controller
        self._namespace = controller.namespace
        self._folder = SOURCE / (folder_name or f"{self._namespace}-fleet")

    def generate(self, path: str, *models: Deployment) -> None:
        """Run `trimtab init`, once Prometheus has seen requests for this path on all of the models' pods."""
        prometheus_url = self._cluster.prometheus_url()

        def has_metrics() -> bool:
            query = f'count_over_time(http_requests_total{{namespace="{self._namespace}",handler="{path}"}}[1m])'
            scraped_pods = self._cluster.query(f"{query} >= {SCRAPES_BEFORE_INIT}")
            return len(scraped_pods) >= sum(model.replicas for model in models)

        wait_for("the model's metrics", has_metrics, METRICS_TIMEOUT_SECONDS, interval_seconds=1)
        urls = f"--prometheus-url={prometheus_url} --redis-url=redis://{REDIS.name}.{REDIS.namespace}:6379/0"
        run_in_shell(f"trimtab init {self._folder.name} --namespace={self._namespace} --image={TRIMTAB_IMAGE} {urls}")

    def remove_gateway(self) -> None:
        """Leave the optional gateway out of the installation."""
        path = self._folder / "kustomization.yaml"
        kustomization = yaml.safe_load(path.read_text())
        kustomization["components"].remove("../manifests/components/gateway")
        path.write_text(yaml.safe_dump(kustomization))

    def edit_policy(self, model: Deployment, edit: Callable[[str], str]) -> None:
        """Change the text of a model's policy, without applying it."""
        policy_file = self._folder / f"{self._namespace}.{model.name}.yaml"
        policy_file.write_text(edit(policy_file.read_text()))
        run("cat", policy_file)  # for commands.log

    def apply(self) -> None:
        """Apply the folder, and wait for the controller. It loads an edited policy some seconds later."""
        run("kubectl", "apply", "-k", self._folder)
        self._cluster.wait_until_ready(self._controller)

    def explain(self, model: Deployment, phase: str) -> dict[str, Any]:
        """Run `trimtab explain` in the controller's pod. Save its text, and return the decision's record."""
        (LOGS / f"explain-{model.name}-{phase}.txt").write_text(run(*self._trimtab_command("explain", model.name)))
        document = json.loads(run(*self._trimtab_command("explain", model.name, "--output=json")))
        record: dict[str, Any] = document["record"]
        return record

    def plan_warnings(self) -> list[str]:
        """Run `trimtab plan` in the controller's pod, and return its warnings."""
        # It exits with 1 for any problem, and an overload causes one: scrapes that fail.
        output = run("sh", "-c", '"$@" || [ $? = 1 ]', "sh", *self._trimtab_command("plan", "--output=json"))
        if not output:
            raise E2eError("`trimtab plan` printed no plan; see commands.log")
        warnings: list[str] = json.loads(output)["warnings"]
        return warnings

    def _trimtab_command(self, *arguments: str) -> tuple[str, ...]:
        target = (f"--namespace={self._namespace}", f"deploy/{self._controller.name}")
        return ("kubectl", "exec", *target, "--", "trimtab", *arguments)


def enforce(policy: str, slo_seconds: float) -> str:
    """Set the mode and the SLO in the text of a policy from `init`, as its comments ask."""
    policy = replace_once(policy, r"^  mode: observe", "  mode: enforce")
    return replace_once(policy, r"^  slo: \{latency: \S+\}", f"  slo: {{latency: {slo_seconds:g}s}}")


def replace_once(policy: str, pattern: str, replacement: str) -> str:
    """Replace the one line of a policy that matches the pattern, or raise E2eError."""
    edited, count = re.subn(pattern, replacement, policy, flags=re.MULTILINE)
    if count != 1:
        raise E2eError(f"expected one line like `{pattern}` in the policy that `init` wrote, but found {count}")
    return edited
