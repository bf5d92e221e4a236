"""The Roles in manifests/ grant everything that the controller needs, and no verb that it does not."""

import json
import re

import aibrix
import pytest
import yaml
from acceptance_world import ROOT, outcome_of, overlay_for
from plugins.planes import fresh_namespace
from support.eventually import eventually
from support.objects import deployment, hpa, scaled_object

from trimtab_controller.model.outcome import Result

KINDS = {"web": "Deployment", "db": "StatefulSet", "llm": "ScaledObject", "vllm": "PodAutoscaler"}
PLURALS = {"Deployment": "deployments", "StatefulSet": "statefulsets"}
ROLES = {
    "trimtab": ROOT / "manifests" / "base" / "role.yaml",
    "trimtab-leader-election": ROOT / "manifests" / "components" / "leader-election" / "role.yaml",
}


def rules_of(role):
    documents = yaml.safe_load_all(ROLES[role].read_text())
    return next(d["rules"] for d in documents if d["kind"] == "Role" and d["metadata"]["name"] == role)


def grants():
    """(role, group, resource, verb): everything that is granted, one by one."""
    return [
        (role, group, resource, verb)
        for role in ROLES
        for rule in rules_of(role)
        for group in rule["apiGroups"]
        for resource in rule["resources"]
        for verb in rule["verbs"]
    ]


def without(rules, group, resource, verb):
    """The rules less one grant."""
    kept = []
    for rule in rules:
        for one in rule["resources"]:
            gone = one == resource and group in rule["apiGroups"]
            verbs = [v for v in rule["verbs"] if not (gone and v == verb)]
            kept += [{**rule, "resources": [one], "verbs": verbs}] if verbs else []
    return kept


COMPONENTS = "components: [../../components/leader-election]"


def install(cluster, namespace, folder):
    """Apply the single-namespace overlay with leader election, and return the kubeconfig of its ServiceAccount."""
    # Validation doubles kubectl's CPU time, and test_manifests.py covers it.
    cluster.kubectl("apply", "--validate=false", "-k", str(overlay_for(folder / "tree", namespace, COMPONENTS)))
    return cluster.kubeconfig_for(namespace, "trimtab")


class Governed:
    """A namespace with the single-namespace overlay and its component, and workloads of each kind."""

    def __init__(self, world, folder):
        self.world = world
        self.api = world.api
        self.roles = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{world.namespace}/roles"
        aibrix.define(world.cluster)
        self.kubeconfig = install(world.cluster, world.namespace, folder)
        self.account = world.cluster.api_for(world.namespace, "trimtab")
        for name, kind in KINDS.items():
            of = kind if kind in PLURALS else "Deployment"
            workload = {**deployment(name, replicas=1), "kind": of}
            workload["spec"] |= {"serviceName": name} if of == "StatefulSet" else {}
            path = f"/apis/apps/v1/namespaces/{world.namespace}/{PLURALS[of]}"
            self.api.post(path, workload)
            sleeps = {"least": None, "minReplicas": 0, "idleAfter": "1s"} if name == "web" else {}
            world.policy(name, kind=kind, **sleeps)
        world.exporter.set((0.1, 0.3, 0.0))  # idle
        eventually(lambda: set(KINDS) <= self._workloads_with_ready_pods())
        self._create_scalers()

    def _workloads_with_ready_pods(self):
        return {pod.partition("-")[0] for pod in self.world.cluster.kubelet.ready_pods(self.world.namespace)}

    def daemon(self):
        """The daemon with its account's token and a Lease."""
        return self.world.daemon(kubeconfig=str(self.kubeconfig), leader_election=True)

    def may(self, group, resource, verb, name=""):
        """Whether the daemon's ServiceAccount may do this, as the API server says."""
        resource, _, part = resource.partition("/")
        attributes = {"namespace": self.world.namespace, "group": group, "resource": resource, "verb": verb}
        attributes |= ({"subresource": part} if part else {}) | ({"name": name} if name else {})
        review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview"}
        body = {**review, "spec": {"resourceAttributes": attributes}}
        return self.account.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", body)["status"]["allowed"]

    def put_rules(self, role, rules):
        live = self.api.get(f"{self.roles}/{role}")
        self.api.put(f"{self.roles}/{role}", {**live, "rules": rules})

    def _create_scalers(self):
        """Create a ScaledObject and a PodAutoscaler with bounds that must move."""
        auto = f"/apis/{aibrix.API}/namespaces/{self.world.namespace}/{aibrix.PLURAL}"
        scaled = self.world.paths.scaled_objects
        theirs = scaled_object("llm", "llm", minReplicaCount=1, maxReplicaCount=5)
        self.api.post(scaled, theirs, fieldManager="kubectl-client-side-apply")
        theirs = aibrix.pod_autoscaler("vllm", "vllm", minReplicas=1, maxReplicas=5)
        self.api.post(auto, theirs, fieldManager="kubectl-client-side-apply")


@pytest.fixture
def governed(world, tmp_path):
    return Governed(world, tmp_path)


@pytest.fixture(scope="module")
def installed(cluster, tmp_path_factory):
    """The namespace and the kubeconfig of an installation, for tests that change nothing."""
    with fresh_namespace(cluster) as namespace:
        yield namespace, install(cluster, namespace, tmp_path_factory.mktemp("installed"))


def lead(daemon):
    daemon.app.loop.leader.start()
    eventually(daemon.app.loop.leads)


def all_written():
    """Build a `tick_until` condition: each object has been written. Conflicts may make that take several ticks."""
    written = set()

    def condition(report):
        written.update(o.policy for o in outcome_of(report, "hpa", Result.DONE))
        return len(written) == len(KINDS)

    return condition


def test_roles_permit_everything_the_controller_does(governed):
    world = governed.world
    theirs = hpa("db")
    theirs["spec"]["scaleTargetRef"]["kind"] = KINDS["db"]
    world.kubectl("apply", body=theirs)
    with governed.daemon() as daemon:
        lead(daemon)
        created = daemon.tick_until(all_written())
        for name in KINDS:
            world.backlog(9, name)
        stepped = daemon.tick_until(all_written())
        world.kubectl("annotate", "hpa", "web", "trimtab/paused=true")
        held = daemon.tick_until(lambda report: any("paused" in str(plan.holds) for plan in report.plans))
        for report in (created, stepped, held):
            assert not report.snapshot.problems
            assert not report.bugs
            assert not [o for o in report.outcomes if o.result is Result.FAILED]
        seen = {name: {reason for reason, _ in world.events(name)} for name in KINDS}
        assert seen["web"] >= {"TrimtabRescaled"}
        assert all("TrimtabRescaled" in reasons for reasons in seen.values())
        daemon.tick_until(lambda _: "TrimtabHeld" in {reason for reason, _ in world.events("web")})
        lease = world.api.get(f"{world.paths.leases}/trimtab-controller")["spec"]
        assert lease["holderIdentity"].startswith("daemon-under-test")
        daemon.tick_until(
            lambda _: (
                world.api.get(f"{world.paths.leases}/trimtab-controller")["spec"]["renewTime"] > lease["renewTime"]
            )
        )
    released = world.api.get(f"{world.paths.leases}/trimtab-controller")["spec"]
    assert not released.get("holderIdentity")
    with governed.daemon() as daemon:
        lead(daemon)


def complains(daemon, pattern):
    """Ticks until the daemon says so of its reads, its writes or the Lease."""
    leader = daemon.app.loop.leader
    leader.start()

    def matches(report):
        failed = [o.detail for o in report.outcomes if o.result is Result.FAILED]
        return any(re.search(pattern, text) for text in (*report.snapshot.problems, *failed, leader.status()))

    daemon.tick_until(matches)


OPTIONAL_GRANTS = {("events", "list"), ("services", "list"), ("deployments", "get"), ("statefulsets", "get")}
"""Without them, a hold omits why pods are missing, other workloads are found only through their series, and an operator
is detected only after it has reset the replicas.
"""
GPU_POOL_GRANTS = {("resourcequotas", "get"), ("leaderworkersets", "get")}
"""Only a GPU pool needs them, and its own tests check what is reported without them."""
REQUIRED_GRANTS = [
    grant for grant in grants() if grant[-1] != "watch" and grant[2:] not in OPTIONAL_GRANTS | GPU_POOL_GRANTS
]
"""Without `watch` the daemon falls back to polling or to its ticks."""


@pytest.mark.parametrize(("role", "group", "resource", "verb"), REQUIRED_GRANTS, ids=lambda value: value or "core")
def test_removing_any_verb_causes_a_reported_failure(governed, role, group, resource, verb):
    name = "trimtab-controller" if resource == "leases" else ""
    rules = rules_of(role)
    eventually(lambda: governed.may(group, resource, verb, name))
    governed.put_rules(role, without(rules, group, resource, verb))
    eventually(lambda: not governed.may(group, resource, verb, name))
    what = re.escape(resource).replace(r"\*", "[a-z]+")  # the server names one of those that a star stands for
    with governed.daemon() as daemon:
        complains(daemon, f'cannot {verb} resource "{what}"')


@pytest.mark.parametrize(
    "question",
    [
        ("get", "secrets"),
        ("list", "configmaps"),
        ("delete", "hpa"),
        ("update", "hpa"),
        ("update", "deployments.apps/scale"),
        ("patch", "deployments.apps"),
        ("delete", "pods"),
        ("delete", "leases.coordination.k8s.io"),
        ("list", "hpa", "--all-namespaces"),
        ("watch", "hpa", "--all-namespaces"),
        ("watch", "pods", "--all-namespaces"),
        ("patch", "services"),
        ("list", "pods", "-n", "kube-system"),
        ("get", "leases.coordination.k8s.io/another"),
        ("create", "roles.rbac.authorization.k8s.io"),
    ],
    ids=" ".join,
)
def test_roles_grant_nothing_beyond_the_needed_verbs(cluster, installed, question):
    namespace, kubeconfig = installed
    scope = () if "-n" in question else ("-n", namespace)
    answer = cluster.kubectl("auth", "can-i", *question, *scope, kubeconfig=kubeconfig, check=False)
    assert answer.startswith("no"), answer


def test_the_account_is_bound_in_its_namespace_only(cluster, installed):
    """Neither a ClusterRoleBinding nor a RoleBinding elsewhere names it."""
    namespace, _ = installed
    root = "/apis/rbac.authorization.k8s.io/v1"
    bindings = [
        *cluster.api().get(f"{root}/clusterrolebindings")["items"],
        *cluster.api().get(f"{root}/rolebindings")["items"],
    ]
    naming = [
        (b["metadata"].get("namespace"), b["roleRef"]["name"])
        for b in bindings
        for subject in b.get("subjects", ())
        if subject["name"] == "trimtab" and subject.get("namespace") == namespace
    ]
    assert sorted(naming) == [(namespace, role) for role in sorted(ROLES)]


def test_without_watch_the_controller_polls_and_names_the_missing_verb(governed):
    watched = [(group, resource) for _, group, resource, verb in grants() if verb == "watch" and resource != "pods"]
    assert {resource for _, resource in watched} == {"horizontalpodautoscalers", "scaledobjects", "podautoscalers"}
    rules = rules_of("trimtab")
    for group, resource in watched:
        eventually(lambda group=group, resource=resource: governed.may(group, resource, "watch"))
        rules = without(rules, group, resource, "watch")
    governed.put_rules("trimtab", rules)
    eventually(lambda: not governed.may(*watched[0], "watch"))

    def names_every_kind(report):
        daemon.app.bounds_watch.update(daemon.app.store.policies, report)  # a single tick starts no watch
        warnings = " ".join(entry["message"] for entry in daemon.logs if entry["event"] == "cannot watch")
        return "polling" in warnings and all(f"verb watch on {resource} " in warnings for _, resource in watched)

    with governed.daemon() as daemon:
        lead(daemon)
        daemon.tick_until(names_every_kind)


def test_a_managed_namespace_gets_the_same_rights():
    documents = list(yaml.safe_load_all((ROOT / "manifests" / "managed-namespace" / "role.yaml").read_text()))
    assert documents[0]["rules"] == rules_of("trimtab")


def test_resource_names_restrict_which_hpas_may_be_applied(cluster, namespace, tmp_path):
    overlay = overlay_for(tmp_path, namespace, "components: [../../components/known-names]")
    component = overlay.parents[1] / "components" / "known-names" / "kustomization.yaml"
    component.write_text(component.read_text().replace("model-service", "web"))
    cluster.kubectl("apply", "-k", str(overlay))
    account = cluster.kubeconfig_for(namespace, "trimtab")

    def ask(*question, **options):
        return cluster.kubectl("-n", namespace, *question, **options, kubeconfig=account, check=False)

    def apply(name):
        told = {**hpa(name), "spec": {**hpa(name)["spec"], "minReplicas": 3}}
        manager = ("--server-side", "--force-conflicts", "--field-manager=trimtab", "--validate=false")
        return ask("apply", *manager, "-f", "-", stdin=json.dumps(told))

    for name in ("web", "other"):
        cluster.kubectl("-n", namespace, "apply", "-f", "-", stdin=json.dumps(hpa(name)))
    eventually(lambda: "web serverside-applied" in apply("web"))
    assert "Forbidden" in apply("other")
    assert "Forbidden" in apply("new")
    for resource in ("hpa", "scaledobjects.keda.sh"):
        assert ask("auth", "can-i", "watch", resource).startswith("yes")
    scale = ("auth", "can-i", "get", "--subresource=scale")
    assert [ask(*scale, f"deployments.apps/{name}").split()[0] for name in ("web", "other")] == ["yes", "no"]
