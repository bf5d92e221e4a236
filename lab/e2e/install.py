"""Install Trimtab from the source under test, with the commands of docs/install.md as they are written."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import yaml

from lab.e2e.cluster import CONTROLLER, GATEWAY, NAMESPACE, PROMETHEUS, REDIS, SERVERS, Cluster
from lab.e2e.commands import run, wait_for
from lab.e2e.images import PREVIOUS_IMAGE, TRIMTAB_IMAGE
from lab.e2e.paths import LOGS, PREVIOUS_SOURCE, ROOT, SOURCE
from lab.manual import find_commands, read_section

PAGE = ROOT / "docs" / "install.md"
PREVIOUS_QUICK_START = (
    "Generate the policies",
    "Install the controller and the gateway",
    "Enforce a policy",
    "Send a request",
    "Read the ranking and the HPA",
)
"""The sections of the previous release's page. The commands before them build the image, which the node has."""
INIT = f"trimtab init --image={TRIMTAB_IMAGE}"
"""Without the quick start's choices, which would let the controller resize the fleet during a scenario."""
POLICY_FILE = SOURCE / "fleet" / f"{NAMESPACE}.{SERVERS.name}.yaml"
SCRAPES_BEFORE_INIT = 3
"""`init` infers the scrape interval from the samples of each server."""
TIMEOUT_SECONDS = 60.0


def install_quick_start(cluster: Cluster) -> None:
    """Install with `trimtab init` and kustomize, first in observe mode and then enforced."""
    lower_cpu_request()
    _remove_quick_start(cluster)
    _run_commands(cluster, quick_start_commands())
    cluster.wait_until_ready(CONTROLLER)


def install_previous_release(cluster: Cluster) -> None:
    """Follow the previous release's own quick start, with its command, manifests and image."""
    lower_cpu_request(PREVIOUS_SOURCE)
    page = PREVIOUS_SOURCE / PAGE.relative_to(ROOT)
    _run_commands(cluster, read_commands(*PREVIOUS_QUICK_START, page=page, image=PREVIOUS_IMAGE), PREVIOUS_SOURCE)
    cluster.wait_until_ready(CONTROLLER)


def start_upgrade() -> None:
    """Apply the previous release's `fleet/` with the new manifests and image, as after a `git pull`."""
    lower_cpu_request()
    shutil.copytree(PREVIOUS_SOURCE / "fleet", SOURCE / "fleet")
    kustomization = SOURCE / "fleet/kustomization.yaml"
    new_tag = TRIMTAB_IMAGE.rpartition(":")[2]
    kustomization.write_text(re.sub(r'newTag: "?\w+"?', f"newTag: {new_tag}", kustomization.read_text()))
    run("kubectl", "apply", "-k", "fleet", cwd=SOURCE)


def start_enabling_jobs() -> None:
    """Add the component `gateway-jobs` and the policy's `jobs` to the quick start's `fleet/`, as docs/jobs.md asks."""
    path = SOURCE / "fleet/kustomization.yaml"
    kustomization = yaml.safe_load(path.read_text())
    gateway, *_ = kustomization["components"]
    kustomization["components"].append(f"{gateway}-jobs")
    path.write_text(yaml.safe_dump(kustomization))
    add_jobs_to_policy()
    run("kubectl", "apply", "-k", "fleet", cwd=SOURCE)


def add_jobs_to_policy() -> None:
    """Add `jobs: {}` to the policy that `init` wrote."""
    policy = yaml.safe_load(POLICY_FILE.read_text())
    policy["spec"]["jobs"] = {}
    POLICY_FILE.write_text(yaml.safe_dump(policy))


def install_chart(cluster: Cluster) -> None:
    """Install with Helm, in place of the quick start if that is installed.

    The servers lose their HPA first, so that `init` writes the other kind of policy: one without `scaling`.
    """
    lower_cpu_request()
    _remove_quick_start(cluster)
    run("kubectl", "-n", NAMESPACE, "delete", "hpa", SERVERS.name)
    _run_commands(cluster, chart_commands())


INSTALLERS = {"previous": install_previous_release, "quickstart": install_quick_start, "helm": install_chart}


def first_day_commands() -> list[str]:
    """Return the five commands from `replay` to `explain`."""
    return read_commands("Quick start")


def quick_start_commands() -> list[str]:
    """Return the commands that install a policy in observe mode, and then enforce it as the page says."""
    enforce, apply = read_commands("Enforce a policy")
    return [INIT, apply, enforce, apply]


def chart_commands() -> list[str]:
    """Return the commands that generate a policy, enforce it, and install it with Helm."""
    enforce, _ = read_commands("Enforce a policy")
    return [INIT, enforce, *read_commands("Install with Helm")]


def read_commands(*headings: str, page: Path = PAGE, image: str = TRIMTAB_IMAGE) -> list[str]:
    """Return the commands of these sections, with the image under test in place of the reader's."""
    text = page.read_text()
    commands = [command for heading in headings for command in find_commands(read_section(text, heading))]
    return [re.sub(r"REGISTRY/trimtab:\S+|\bIMAGE\b", image, command) for command in commands]


def _run_commands(cluster: Cluster, commands: list[str], source: Path = SOURCE) -> None:
    """Run each command in turn. The previous release's port-forwards run in the background until the last one ends."""
    _wait_for_metrics(cluster)
    with ExitStack() as background:
        for command in commands:
            if command.endswith(" &"):
                background.enter_context(_forward_port(command.removesuffix(" &")))
            else:
                run_in_shell(command, source)


def lower_cpu_request(source: Path = SOURCE) -> None:
    """Let the four gateway pods of a rollout be scheduled on a node with two cores."""
    manifest = source / "manifests/components/gateway/deployment.yaml"
    manifest.write_text(manifest.read_text().replace("cpu: 500m", "cpu: 100m"))


def _remove_quick_start(cluster: Cluster) -> None:
    """Delete the installation with its pods and its data in Redis, so that none of it serves the next one."""
    if not (SOURCE / "fleet").exists():
        return
    run("kubectl", "delete", "-k", "fleet", cwd=SOURCE)
    shutil.rmtree(SOURCE / "fleet")
    wait_for("the gateway's deletion", lambda: not cluster.pods.serving(GATEWAY.name), TIMEOUT_SECONDS)
    cluster.kill(cluster.pods.of(GATEWAY.name))
    cluster.wait_until_gone(cluster.pods.of(CONTROLLER.name))
    cluster.stop(REDIS)
    cluster.start(REDIS, PROMETHEUS)


def run_in_shell(command: str, source: Path = SOURCE) -> None:
    """Run a command in a shell where `trimtab` is that source tree, with default settings."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("TRIMTAB_")}
    define_trimtab = f'trimtab() {{ {shlex.quote(sys.executable)} -m controller "$@"; }}'
    run("bash", "-c", f"{define_trimtab}; {command}", cwd=source, env=env)


@contextmanager
def _forward_port(command: str) -> Iterator[None]:
    argv = shlex.split(command)
    (service,) = (word.removeprefix("svc/") for word in argv if word.startswith("svc/"))
    log_path = LOGS / f"port-forward-{service}.log"
    with (
        log_path.open("w") as log,
        subprocess.Popen(argv, stdout=log, stderr=log) as process,  # noqa: S603 - our own command, no shell
    ):
        try:
            wait_for(f"the port of {service}", lambda: "Forwarding from" in log_path.read_text(), TIMEOUT_SECONDS)
            yield
        finally:
            process.terminate()


def _wait_for_metrics(cluster: Cluster) -> None:
    query = f'up{{job="llm"}} == 1 and sum_over_time(up[1m]) >= {SCRAPES_BEFORE_INIT}'
    wait_for("the servers' metrics", lambda: len(cluster.query(query)) >= SERVERS.replicas, TIMEOUT_SECONDS, 1)
