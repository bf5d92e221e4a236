"""Onboarding from a new fleet to its first ranking and back, using only documented or printed commands."""

import json
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import yaml
from acceptance_world import ROOT, TIMEOUTS
from support.daemon import Daemon, environment
from support.eventually import PATIENCE_SECONDS, eventually
from support.exporters import Exporters
from support.objects import Paths, deployment, hpa, objects, scaled_object
from support.pages import PAGES, commands, shown

from lab.cluster.certificates import Authority
from lab.prometheus import PrometheusServer
from lab.redis import RedisServer
from trimtab.contract import Keys
from trimtab_controller.commands.init.templates import render_installation

pytestmark = pytest.mark.real_start

SERVERS = {"llm": "vllm", "embed": "fastapi", "rank": "mlserver"}


def service(name, port):
    return {"kind": "Service", "apiVersion": "v1", "metadata": {"name": name}, "spec": {"ports": [{"port": port}]}}


class Person:
    """A person at a shell in a clone. `here`: what has another name on this machine than on the pages."""

    def __init__(self, cluster, folder, here, **environ):
        self.folder, self.here = folder, here
        for part in ("manifests", "policies", "charts"):
            shutil.copytree(ROOT / part, folder / part, symlinks=True)
        timeouts = {f"TRIMTAB_{name.upper()}": str(seconds) for name, seconds in TIMEOUTS.items()}
        self.environ = environment(KUBECONFIG=str(cluster.kubeconfig), **timeouts, **environ)
        programs = Path(sys.executable).parent, Path(cluster._binaries.path("kubectl")).parent
        self.environ["PATH"] = ":".join([*map(str, programs), self.environ["PATH"]])

    def types(self, command, **environ):
        """What it prints; it must succeed."""
        for there, here in self.here.items():
            command = re.sub(there, here, command)
        ended = self._runs(command, environ)
        assert ended.returncode == 0, f"{command}: {ended.stdout}{ended.stderr}"
        return ended.stdout

    def _runs(self, command, environ):
        return subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            cwd=self.folder,
            env=self.environ | environ,
            capture_output=True,
            text=True,
            timeout=PATIENCE_SECONDS,
            check=False,
        )


class Node:
    """Run the `trimtab` Deployment's command with its settings, RBAC and files; the fake kubelet runs nothing."""

    def __init__(self, cluster, namespace, folder, addresses):
        self.api, self.paths, self.folder = cluster.api(), Paths(namespace), folder
        self.files = folder / "mounted"
        self.files.mkdir()
        self.mount()
        (container,) = self.api.get(f"{self.paths.deployments}/trimtab")["spec"]["template"]["spec"]["containers"]
        environ = {e["name"]: e.get("value", namespace) for e in container["env"]}
        for inside, here in addresses.items():
            environ = {name: value.replace(inside, here) for name, value in environ.items()}
        account = cluster.kubeconfig_for(namespace, "trimtab")
        here = {
            "POLICIES": self.files,
            "KUBERNETES": "kubeconfig",
            "KUBECONFIG": account,
            "JOURNAL": folder / "journal",
        }
        self.environ = environ | {f"TRIMTAB_{name}": str(value) for name, value in here.items()}
        flags = [f"--{n.removeprefix('TRIMTAB_').lower().replace('_', '-')}={v}" for n, v in self.environ.items()]
        self.daemon = Daemon(folder, *flags)

    def mount(self):
        data = self.api.get(f"/api/v1/namespaces/{self.paths.namespace}/configmaps/trimtab-policies")["data"]
        for name, text in data.items():
            (self.files / name).write_text(text)


@pytest.fixture
def fleet(scaling_cluster, namespace, tmp_path):
    """Three model servers, one with an HPA and one with a ScaledObject, and the Prometheus and Redis of the cluster."""

    def apply(thing):
        scaling_cluster.kubectl("-n", namespace, "apply", "-f", "-", stdin=json.dumps(thing))

    api = scaling_cluster.api()
    for thing in (
        *map(deployment, SERVERS),
        hpa("llm", least=2, most=6),
        scaled_object("embed", "embed", minReplicaCount=1, maxReplicaCount=4),
    ):
        apply(thing)
    apply(service("kube-prometheus-stack-prometheus", 9090))
    apply(service("redis", 6379))
    scaling_cluster.metrics.set(namespace, "*", 0.5, 0.5 * 2**30)

    def targets():
        pods = api.get(Paths(namespace).pods)["items"]
        running = [pod for pod in pods if "podIP" in pod["status"]]
        found = [(pod["metadata"]["labels"]["app"], pod["metadata"]["name"], pod["status"]["podIP"]) for pod in running]
        if len(found) != 2 * len(SERVERS):
            return None
        return [exporters.target(SERVERS[a], pod, service=a, namespace=namespace, ip=ip) for a, pod, ip in found]

    with Exporters() as exporters, RedisServer.start(tmp_path / "redis") as redis:
        scraped = eventually(targets)
        flags = ["--web.enable-remote-write-receiver"]
        with PrometheusServer.start(tmp_path / "prometheus", flags=flags) as prometheus:
            exporters.store_scrapes(prometheus.url, scraped)
            yield {f"redis.{namespace}:6379": redis, f"kube-prometheus-stack-prometheus.{namespace}:9090": prometheus}


INSTALL = "docs/install.md"
QUICK_START = ("Quick start", "Enforce a policy")
UPGRADE = "Upgrade and roll back"
OF_THEIR_OWN = {INSTALL, "docs/quickstart-vllm.zh.md", "docs/queue-protocol.md"}
OF_THEIR_OWN |= {"docs/replay.md"}  # this Prometheus has no past
OF_THEIR_OWN |= {"docs/gitops.md"}  # test_gitops_recipes.py
OF_THEIR_OWN |= {"docs/serve.md", "docs/quickstart-fastapi.zh.md"}  # tests/integration/gateway
OF_THEIR_OWN |= {"docs/tutorial.md", "README.md", "README.zh.md"}  # tests/integration/examples
OF_THEIR_OWN |= {"docs/profiles.md"}  # test_validate_profiles.py
OF_THEIR_OWN |= {"docs/job-operations.md"}  # test_job_operators.py
OF_THEIR_OWN |= {"lab/e2e/README.md"}  # needs the node of `make e2e`
OF_THEIR_OWN |= {"docs/scale-workers.md"}  # the Celery suite of `make e2e`
OF_THEIR_OWN |= {"docs/results.md"}  # benchmarks, which take minutes
"""Pages that have another test for their commands, or another place in this one."""


def test_no_section_of_the_installation_page_has_untested_commands():
    tested = commands(INSTALL, *QUICK_START, "Install with Helm", "Components", UPGRADE, "Uninstall")
    assert sorted(tested) == sorted(commands(INSTALL))


def test_the_documented_secrets_have_the_keys_that_the_gateway_reads(scaling_cluster, namespace, tmp_path):
    person = Person(scaling_cluster, tmp_path / "clone", {"models": namespace})
    Authority.create(person.folder, "ca").issue("tls", "gateway")
    (person.folder / "keys.txt").write_text("red sk-red\n")
    for command in commands(INSTALL, "Components"):
        person.types(command)
    secrets = scaling_cluster.api().get(f"/api/v1/namespaces/{namespace}/secrets")["items"]
    keys = {secret["metadata"]["name"]: set(secret["data"]) for secret in secrets}
    assert keys == {"trimtab-tls": {"tls.crt", "tls.key"}, "trimtab-api-keys": {"keys"}}


@pytest.mark.usefixtures("hpa_controller")
def test_every_documented_getting_started_command_succeeds(scaling_cluster, namespace, fleet, tmp_path):
    api, (redis, prometheus) = scaling_cluster.api(), fleet.values()
    before = objects(api, namespace)
    here = {
        "models": namespace,
        "model-service|chat": "llm",
        "=IMAGE": "=registry/trimtab:1",
        "kubectl exec .* -- ": "",  # no container runs: see Node
        "/var/lib/trimtab": str(tmp_path),
        "redis-cli": f"redis-cli -p {redis.port}",
        'Replicas":4': 'Replicas":2',  # only the first two pods have metrics
        '"maxReplicas":10': '"maxReplicas":6',
        "^(?=kubectl patch .*scale-down-hold)": "! ",  # it refuses to change an HPA without a hold
        "--at 09:00": "--at '1s ago'",
        "http://localhost:9090": prometheus.url,
        "redis://localhost:6379/0": redis.url,
    }
    urls = {"TRIMTAB_PROMETHEUS_URL": prometheus.url, "TRIMTAB_REDIS_URL": redis.url}
    person = Person(scaling_cluster, tmp_path / "clone", here, **urls)
    _replay, init, install, status, explain, *enforce_later = commands(INSTALL, *QUICK_START)  # there is no past
    table = person.types("trimtab init --image=IMAGE")
    assert f"{namespace}/llm    vllm      2          HPA llm, 2 to 6" in table
    assert f"{namespace}/embed  fastapi   2          ScaledObject embed, 1 to 4" in table
    assert table.endswith(f"  {install}\n  {status}\n  trimtab explain embed\n")
    assert f"Once the gateway runs at http://trimtab-gateway.{namespace}," in table
    assert f"remove minReplicas from the manifest of HPA {namespace}/llm." in table
    assert f"minReplicaCount of ScaledObject {namespace}/embed," in table
    assert person.types("trimtab plan").count("none -> 0.5") == 2 * len(SERVERS)
    assert objects(api, namespace) == before
    person.types(install)
    person.types("kubectl -n models rollout status deploy/trimtab")
    addresses = {inside: f"127.0.0.1:{server.port}" for inside, server in fleet.items()}
    node = Node(scaling_cluster, namespace, tmp_path, addresses)
    with node.daemon, redis.client() as client:
        node.daemon.await_ticks(1)
        assert {key.rpartition(":")[2] for key in client.scan_iter("*")} <= {"state", namespace}
        for command in (init, install, *enforce_later):
            person.types(command)
        node.mount()
        eventually(lambda: client.exists(Keys(f"{namespace}/llm").ranking))
        assert "http://" in person.types(status)
        assert "weight" in person.types(explain, **node.environ).lower()
        (person.folder / "requests.jsonl").write_text('{"duration_ms": 1}\n')  # no gateway runs to write it
        client.hset(Keys(f"{namespace}/llm").queue("http_jobs").counters, "arrivals", 1)  # or to use a queue
        for page in sorted({str(page.relative_to(ROOT)) for page in PAGES} - OF_THEIR_OWN):
            for command in commands(page):
                inside = command.startswith(("kubectl exec ", "trimtab explain "))  # with the settings of the pod
                person.types(command, **(node.environ if inside else {}))
        path = f"{Paths(namespace).hpas}/llm"
        eventually(lambda: api.get(path)["metadata"]["annotations"].get("trimtab/policy") == f"{namespace}/llm")
    for command in commands(INSTALL, "Uninstall"):
        person.types(command)
    with redis.client() as client:
        assert not list(client.scan_iter("*"))
    assert objects(api, namespace) == before


def test_init_outside_a_clone_writes_a_folder_that_installs_from_anywhere(scaling_cluster, namespace, fleet, tmp_path):
    _, prometheus = fleet.values()
    person = Person(scaling_cluster, tmp_path / "home", {}, TRIMTAB_PROMETHEUS_URL=prometheus.url)
    person.types("rm -r manifests policies charts && mkdir manifests")
    assert "kubectl apply -k fleet" in person.types("trimtab init")
    assert person.types("trimtab validate fleet") == f"{len(SERVERS)} policies, no errors\n"
    person.types("mkdir -p git/ops && mv fleet git/ops && kubectl apply --validate=strict -k git/ops/fleet")
    api = scaling_cluster.api()
    for name, replicas in (("trimtab", 1), ("trimtab-gateway", 2)):
        path = f"{Paths(namespace).deployments}/{name}"
        eventually(lambda path=path, replicas=replicas: api.get(path)["status"].get("readyReplicas") == replicas)
    configmaps = {
        item["metadata"]["name"]: item for item in api.get(f"/api/v1/namespaces/{namespace}/configmaps")["items"]
    }
    assert configmaps["trimtab-policies"]["data"].keys() == {f"{namespace}.{name}.yaml" for name in SERVERS}
    volumes = api.get(path)["spec"]["template"]["spec"]["volumes"]
    assert {volume["configMap"]["name"] for volume in volumes if "configMap" in volume} <= configmaps.keys()


def deployed_images(cluster, namespace):
    """Return the tags of Trimtab's images in the controller and the gateway."""
    specs = cluster.kubectl("-n", namespace, "get", "deployments", "-o", "jsonpath={.items[*].spec}")
    return re.findall(r'"registry/trimtab:([^"]+)"', specs)


def test_the_documented_upgrade_renews_the_manifests_and_keeps_the_policies(
    scaling_cluster, namespace, fleet, tmp_path
):
    _, prometheus = fleet.values()
    person = Person(scaling_cluster, tmp_path / "home", {"models": namespace}, TRIMTAB_PROMETHEUS_URL=prometheus.url)
    person.types("rm -r manifests policies charts && trimtab init --image=registry/trimtab:old")
    person.types("echo '# edited' >> fleet/models.llm.yaml && kubectl apply -k fleet")
    person.types("rm -r fleet/.trimtab && trimtab init && sed -i '/newTag/s/old/new/' fleet/kustomization.yaml")
    for command in commands(INSTALL, UPGRADE):
        if not command.startswith("helm "):
            person.types(command)
    assert set(deployed_images(scaling_cluster, namespace)) == {"new"}
    assert "# edited" in person.types("kubectl -n models get configmap trimtab-policies -o json")


def test_helm_upgrades_and_rolls_back_as_documented(scaling_cluster, namespace, tmp_path, helm_program):
    here = {"models": namespace, "^helm ": f"{helm_program} ", "REGISTRY": "registry", "VERSION": "new"}
    person = Person(scaling_cluster, tmp_path / "clone", here)
    person.types("mkdir fleet && cp policies/fastapi.yaml fleet/models.llm.yaml")
    documented = shown(INSTALL, "Install with Helm", UPGRADE)
    install, upgrade, roll_back = (command for command in documented if command.startswith("helm "))
    person.types(install)
    before = deployed_images(scaling_cluster, namespace)
    assert before
    person.types(upgrade)
    assert deployed_images(scaling_cluster, namespace) == ["new"] * len(before)
    person.types(roll_back)
    assert deployed_images(scaling_cluster, namespace) == before


def test_helm_and_kustomize_installs_work_as_documented(scaling_cluster, namespace, tmp_path, helm_program):
    here = {"models": namespace, "^helm ": f"{helm_program} "}
    person = Person(scaling_cluster, tmp_path / "clone", here)
    overlay = person.folder / "manifests/overlays/single-namespace/kustomization.yaml"
    text = overlay.read_text().replace("newName: trimtab", "newName: registry/trimtab")
    overlay.write_text(text.replace("models", namespace))
    person.types("mkdir fleet && cp policies/fastapi.yaml fleet/models.llm.yaml")
    (with_kustomize,) = re.findall(r"`(kubectl apply [^`]*)`", text)
    for command in (*commands(INSTALL, "Install with Helm"), with_kustomize):
        person.types(command)
    deployed = scaling_cluster.kubectl("-n", namespace, "get", "deployment", "trimtab", "-o", "yaml")
    assert f"redis://redis.{namespace}:6379/0" in deployed
    assert "image: registry/trimtab:0.14.0" in deployed


@pytest.mark.parametrize(
    ("places", "image"),
    [
        pytest.param(("", "kube-public"), "registry:5000/trimtab:1", id="most services"),
        pytest.param(("default", ""), "registry:5000/trimtab", id="default"),
    ],
)
def test_rbac_is_granted_in_every_namespace_with_services(cluster, namespace, tmp_path, places, image):
    home, other = (place or namespace for place in places)
    shutil.copytree(ROOT / "manifests", tmp_path / "manifests")
    shutil.copytree(ROOT / "policies", tmp_path / "policies")
    urls = {"TRIMTAB_REDIS_URL": "redis://redis.cache:6379/0"}
    services = Counter({namespace: 2, "default" if home == "default" else other: 1})
    files = render_installation(["llm.yaml"], "../manifests", services, urls, image, gateway_namespaces=[*services])
    for name, text in {**files, "llm.yaml": "kind: LoadPolicy\n"}.items():
        path = tmp_path / "fleet" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    told = cluster.kubectl(
        "apply", "--dry-run=server", "--validate=strict", "-o", "json", "-k", str(tmp_path / "fleet")
    )
    found = json.loads(told)["items"]
    (gateway,) = [o for o in found if (o["kind"], o["metadata"]["name"]) == ("Deployment", "trimtab-gateway")]
    items = {(o["kind"], o["metadata"]["namespace"]): o for o in found if "gateway" not in o["metadata"]["name"]}
    bound = {place: item["subjects"][0]["namespace"] for (kind, place), item in items.items() if kind == "RoleBinding"}
    assert bound == {home: home, other: home}
    assert items["ConfigMap", home]["data"].keys() == {"llm.yaml"}
    (container,) = items["Deployment", home]["spec"]["template"]["spec"]["containers"]
    (picker,) = gateway["spec"]["template"]["spec"]["initContainers"]
    assert container["image"] == picker["image"] == (image if image.endswith(":1") else f"{image}:latest")
    for program in (container, picker):
        assert {"name": "TRIMTAB_REDIS_URL", "value": urls["TRIMTAB_REDIS_URL"]} in program["env"]
    assert gateway["metadata"]["namespace"] == home
    assert {f"--namespace={home}", f"--namespace={other}"} < set(picker["args"])


@pytest.mark.parametrize(
    ("components", "with_password"),
    [
        pytest.param("", {"trimtab": False}, id="no gateway"),
        pytest.param(
            "components: [../manifests/components/gateway, ../manifests/components/redis-password]",
            {"trimtab": True, "trimtab-gateway": True},
            id="password",
        ),
    ],
)
def test_the_generated_components_line_can_be_edited_as_its_comment_says(cluster, tmp_path, components, with_password):
    for part in ("manifests", "policies"):
        shutil.copytree(ROOT / part, tmp_path / part)
    urls = {"TRIMTAB_REDIS_URL": "redis://controller@redis:6379/0"}
    files = render_installation([], "../manifests", Counter(["models"]), urls, "", gateway_namespaces=["models"])
    (tmp_path / "fleet").mkdir()
    edited = re.sub(r"^components: .*", components, files["kustomization.yaml"], flags=re.MULTILINE)
    (tmp_path / "fleet" / "kustomization.yaml").write_text(edited)
    rendered = yaml.safe_load_all(cluster.kubectl("kustomize", str(tmp_path / "fleet")))
    deployments = {o["metadata"]["name"]: json.dumps(o) for o in rendered if o["kind"] == "Deployment"}
    assert {name: "TRIMTAB_REDIS_PASSWORD_FILE" in text for name, text in deployments.items()} == with_password
    assert all(urls["TRIMTAB_REDIS_URL"] in text for text in deployments.values())
