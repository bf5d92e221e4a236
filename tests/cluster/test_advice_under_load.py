"""Follow each row of the advice table under every deployment tool, deploy again, and check that no pod stops.

The tools run side by side, on one workload each, which is named after the tool. Only its minimum keeps a workload at
`PEAK` replicas, as on GPU servers. Commands come from the pages, or from the messages that the scene provokes.
"""

import contextlib
import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml
from acceptance_world import History, run_command
from support import advice_table as advice
from support.eventually import eventually
from support.objects import deployment
from support.pages import ROOT
from test_gitops_recipes import ALL_TOOLS, GITOPS, PEAK, Site, idle_keda, ignore_rules, snippet
from test_restored_hpa import let_go, turn, turns_until

from lab.cluster.gitops import DeployError, HelmRelease
from lab.manual import read_section
from trimtab_common.policy.presets import load_preset
from trimtab_controller.act.events import NOTE_LIMIT_BYTES
from trimtab_controller.commands.init import scaled_object
from trimtab_controller.commands.init.discovery import DiscoveredService, ModelServer

HELM_RELEASE = "helm-release"
TOOLS = (*ALL_TOOLS, HELM_RELEASE)
CONTROLLERS = (*GITOPS, HELM_RELEASE)
"""The tools from which Trimtab takes a field only after a hand-over."""
REFUSE_CONFLICTS = ("kubectl-ssa", "helm4")
PINNED = 4
"""The replicas that the manual pins."""


def others(*names):
    return [name for name in TOOLS if name not in names]


class User(Site):
    """Someone who deploys a service with each tool, and does as Trimtab advises.

    Attributes:
        git: the manifests that each tool deploys.
        typed: the writes of the table that have been typed.
    """

    def __init__(self, world, helm_program):
        super().__init__(world, helm_program)
        self.use(ALL_TOOLS)
        self.tools[HELM_RELEASE] = HelmRelease(world.cluster, world.namespace)
        self.git = {}
        self.typed = set()
        self.has_watched = False

    def commit(self, names=TOOLS, **changes):
        """Commit a Deployment without `replicas`, and the manual's autoscaler with these changes."""
        self.git |= {name: self.manifests(name, **changes) for name in names}

    def commit_workloads(self, replicas, names=TOOLS):
        """Commit only a Deployment. None omits its `replicas`."""
        self.git |= {name: [deployment(name, replicas)] if replicas else self.manifests(name)[:1] for name in names}

    def sync(self, names=TOOLS):
        """Deploy what is committed."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: self.tools[name].deploy(self.git[name]), names))

    def add_ignore_rules(self):
        """Give Argo CD and Flux the manual's rules."""
        tools = self.tools
        self.use(GITOPS, ignore_rules())
        self.tools = tools | self.tools

    def add_post_renderers(self):
        """Give the HelmRelease the manual's post-renderers."""
        self.tools[HELM_RELEASE].post_renderers = snippet("postRenderers:")["spec"]["postRenderers"]

    def start_at_peak(self, **changes):
        """Deploy the recommended HPA, and let Trimtab raise it."""
        self.commit(**changes)
        self.sync()
        self.type_in(advice.HAND_OVER, CONTROLLERS if "minReplicas" in changes else ["argo"])
        self.write_policies()
        with self.world.daemon() as daemon:
            self.raise_to_peak(daemon)

    def start_fixed_fleet(self):
        """Deploy `PEAK` replicas without an autoscaler, and write policies with the bounds that `init` suggests."""
        self.commit_workloads(PEAK)
        self.sync()
        self.await_replicas(PEAK)
        self.write_policies(minReplicas=PEAK, maxReplicas=2 * PEAK, schedules=[])

    def create_hpas(self, daemon):
        """Let Trimtab create each HPA."""
        daemon.tick_until(lambda _: self.bounds() == self.each((PEAK, 2 * PEAK)))

    def type_in(self, write, names=TOOLS, edit=lambda command: command):
        """Type a command of the manual for each of these workloads."""
        (command,) = write.find()
        for name in names:
            self.run_command(edit(command), name)
        self.typed.add(write)

    def copy(self, write, message):
        """Type the command that a message prints."""
        self.world.cluster.kubectl(*printed_command(write, message)[1:])
        self.typed.add(write)

    def compare(self, write, messages, documented):
        """Check that each workload's message prints a command of the manual, which then stands for both."""
        assert any(documented in writes for writes in advice.TABLE.values())
        words = shlex.split(*documented.find(), comments=True)
        for name in TOOLS:
            local = {"llm": name, "models": self.world.namespace}
            assert printed_command(write, messages[name]) == [local.get(word, word) for word in words]
        self.typed.add(write)

    def run_command(self, command, name):
        """Run a kubectl command of the manual on one workload, with that workload's files."""
        super().run_command(re.sub(r"\w+\.yaml", lambda file: str(self.file(name, file[0])), command), name)

    def file(self, name, file_name):
        return self.world.folder / f"{name}-{file_name}"

    def events(self, name):
        """Return a workload's Events, one on each line."""
        notes = [note for _, note in self.world.events(name)]
        assert all(len(note.encode()) < NOTE_LIMIT_BYTES for note in notes), "a truncated command is not safe"
        return "\n".join(notes)

    def await_holds(self, daemon, words, names=TOOLS):
        """Tick until these workloads' holds contain the words; return each one's holds, one on each line."""

        def holds():
            by_key = {plan.policy: "\n".join(str(hold.reason) for hold in plan.holds) for plan in daemon.report.plans}
            return {name: by_key[self.world.key(name)] for name in names}

        daemon.tick_until(lambda _: all(words in text for text in holds().values()))
        return holds()

    def await_replicas(self, count):
        eventually(lambda: self.replicas() == self.each(count), describe=self.replicas)

    def await_adoption(self, daemon):
        """Tick until Trimtab owns each HPA's minimum."""

        def owns_minimum(name):
            entries = self.world.hpa(name)["metadata"]["managedFields"]
            return any(
                e["manager"] == "trimtab" and "f:minReplicas" in e["fieldsV1"].get("f:spec", {}) for e in entries
            )

        daemon.tick_until(lambda _: all(map(owns_minimum, TOOLS)))

    def replicas(self):
        return {name: len(pods) for name, pods in self.pods().items()}

    def minimums(self):
        return {name: minimum for name, (minimum, _) in self.bounds().items()}

    def uninstall(self, *flags):
        """Run `trimtab uninstall`, and return its line about each HPA."""
        eventually(lambda: all(self.world.hpa(name)["status"].get("currentReplicas") == PEAK for name in TOOLS))
        settings = [flag for flag in self.world.flags() if not flag.startswith("--policies")]
        done = run_command("uninstall", self.world.namespace, *settings, *flags)
        assert done.returncode == 0, done.stderr
        return [line for line in done.stdout.splitlines() if ": HPA " in line]

    @contextlib.contextmanager
    def no_pod_stops(self, *, except_under=()):
        """Deploy again after the block, and check that no workload had, or was allowed, fewer than `PEAK` replicas.

        Every state counts, so the result does not depend on whether the HPA controller or Trimtab acts first.
        """
        eventually(lambda: min(self.replicas().values()) >= PEAK)
        with History(self.world.cluster, self.world.paths.hpas, self.world.paths.deployments) as history:
            yield
            self.sync()
            states = [state for _, state in history.states()]
        assert {name for state in states if (name := workload_at_risk(state))} == set(except_under)
        assert {name for name, count in self.replicas().items() if count < PEAK} <= set(except_under)
        self.has_watched = True


def printed_command(write, message):
    """Return the words of the command in a message."""
    found = re.search(rf"{write.lead_in}(kubectl .*?)(?:[;)]|$)", message, re.MULTILINE)
    assert found, message
    return shlex.split(found[1])


def workload_at_risk(state):
    """Return the name of the workload if this Deployment or HPA lets it fall below `PEAK`; otherwise None."""
    spec = state["spec"]
    if state["kind"] == "Deployment":
        return state["metadata"]["name"] if spec["replicas"] < PEAK else None
    can_scale_down = spec.get("behavior", {}).get("scaleDown", {}).get("selectPolicy") != "Disabled"
    return spec["scaleTargetRef"]["name"] if can_scale_down and spec["minReplicas"] < PEAK else None


def pause_and_resume(user):
    def paused():
        return {name: "trimtab/paused" in user.world.hpa(name)["metadata"]["annotations"] for name in TOOLS}

    user.start_at_peak()
    with user.no_pod_stops(), user.world.daemon() as daemon:
        user.type_in(advice.PAUSE)
        user.sync()
        assert paused() == user.each(True)
        user.compare(advice.ADOPTED_EVENT_PAUSE, {name: user.events(name) for name in TOOLS}, advice.PAUSE)
        user.compare(advice.HOLD_RESUME, user.await_holds(daemon, "to resume"), advice.RESUME)
        user.type_in(advice.RESUME)
    assert paused() == user.each(False)


def deploy_during_pin(user):
    """Deploy with each tool. As the manual says, some refuse to, and the others reset only the maximum."""
    for name in REFUSE_CONFLICTS:
        with pytest.raises(DeployError, match=r"(?s)conflict.*maxReplicas"):
            user.sync([name])
    user.sync(others(*REFUSE_CONFLICTS))
    assert user.minimums() == user.each(PINNED)


def take_over_and_hand_back(user):
    user.start_at_peak()
    with user.no_pod_stops():
        user.type_in(advice.PAUSE_TO_PIN)
        user.type_in(advice.PIN)
        deploy_during_pin(user)
        user.type_in(advice.UNPIN)
        user.type_in(advice.HAND_BACK)
    assert user.bounds() == user.each((PINNED, 10))
    with user.world.daemon() as daemon:
        user.await_adoption(daemon)


def take_over_at_zero(user):
    user.commit()
    user.sync()
    user.world.kubectl("scale", "deployment", "--all", "--replicas=0")
    for write in (advice.PAUSE_TO_PIN, advice.PIN, advice.SCALE_UP):
        user.type_in(write)
    with user.no_pod_stops():
        deploy_during_pin(user)
        user.type_in(advice.UNPIN)
    user.await_replicas(PINNED)


def end_a_conflict(user):
    def set_minimum(replicas):
        for name in TOOLS:
            path = f"{user.world.paths.hpas}/{name}"
            user.world.api.merge(path, {"spec": {"minReplicas": replicas}}, fieldManager="trimtab-user")

    user.start_at_peak()
    with user.world.daemon() as daemon:
        daemon.tick()
        set_minimum(PEAK - 1)
        user.raise_to_peak(daemon)
        user.compare(advice.RESTORED_EVENT_PAUSE, {name: user.events(name) for name in TOOLS}, advice.PAUSE)
        with user.no_pod_stops():
            set_minimum(PINNED)
            holds = user.await_holds(daemon, "trimtab-user set minReplicas")
            user.compare(advice.HOLD_HAND_BACK, holds, advice.END_CONFLICT)
            user.type_in(advice.END_CONFLICT)
        user.await_adoption(daemon)


def follow_the_hold_on_min_replicas(user):
    user.commit(minReplicas=PEAK)
    user.sync()
    user.write_policies()
    with user.no_pod_stops(), user.world.daemon() as daemon:
        holds = user.await_holds(daemon, "keeps minReplicas", CONTROLLERS)
        assert all(re.search(r"Let it ignore .*#ignore-a-field\), then: ", holds[name]) for name in GITOPS)
        assert "#flux-helmrelease, but first: " in holds[HELM_RELEASE]
        user.add_ignore_rules()
        user.sync(GITOPS)
        for hold in holds.values():
            user.copy(advice.HOLD_HAND_OVER, hold)
        user.await_adoption(daemon)
        user.add_post_renderers()
        user.commit(CONTROLLERS, minReplicas=1, maxReplicas=12)  # which must no longer matter
    for name in GITOPS:
        assert "next apply" not in user.events(name)


def remove_min_replicas(user):
    user.start_at_peak(minReplicas=2)
    for name in others(*GITOPS):
        assert re.search(r"remove minReplicas .*gitops.md#migrate-an-existing-manifest", user.events(name))
    with user.no_pod_stops(), user.world.daemon() as daemon:
        user.commit(**snippet("selectPolicy")["spec"])
        user.sync()
        user.raise_to_peak(daemon)
        user.commit()


def remove_the_scale_down_hold(user):
    """Remove it while the controller is stopped. One that starts again sets it again."""

    def select_policies():
        return {spec["behavior"]["scaleDown"]["selectPolicy"] for spec in user.hpa_specs().values()}

    user.start_at_peak(minReplicas=2)
    assert select_policies() == {"Disabled"}
    with user.no_pod_stops(), user.world.daemon() as daemon:
        user.type_in(advice.REMOVE_HOLD)
        assert select_policies() == {"Max"}
        daemon.tick_until(lambda _: select_policies() == {"Disabled"})
        user.commit()


def stop_setting_replicas(user):
    shares = ("kubectl-ssa", "helm4", HELM_RELEASE)
    section = read_section((ROOT / advice.GITOPS_PAGE).read_text(), "Stop setting replicas")
    assert re.search(r"^\| Helm 3\b.* \| none: ", section, re.MULTILINE)

    user.start_fixed_fleet()
    with user.no_pod_stops(except_under=["helm3"]):
        with user.world.daemon() as daemon:
            user.create_hpas(daemon)
        for name in ("argo-ssa", "flux", HELM_RELEASE):
            assert "gitops.md#stop-setting-replicas" in user.events(name)

        user.add_ignore_rules()
        user.commit_workloads(1, GITOPS)  # which must no longer matter
        user.commit_workloads(None, others(*GITOPS))
        user.file("kubectl", "deployment.yaml").write_text(json.dumps(user.git["kubectl"][0]))
        user.type_in(advice.RECORD_MANIFEST, ["kubectl"])
        for name in shares:
            shared = snippet("# replicas.yaml") | {"metadata": {"name": name}}
            user.file(name, "replicas.yaml").write_text(json.dumps(shared | {"spec": {"replicas": 1}}))
            with pytest.raises(RuntimeError, match="conflict"):
                user.type_in(advice.SHARE_REPLICAS, [name])
            user.file(name, "replicas.yaml").write_text(json.dumps(shared))
        user.type_in(advice.SHARE_REPLICAS, shares)


def with_running_count(command):
    return command.replace('"minReplicaCount":2', f'"minReplicaCount":{PEAK}')


def add_a_scaled_object(user):
    cannot_ignore = others(*GITOPS)
    user.commit_workloads(None)
    user.sync()
    user.world.kubectl("scale", "deployment", "--all", f"--replicas={PEAK}")
    user.kind = "ScaledObject"
    with idle_keda(user.world) as keda, user.no_pod_stops():
        user.commit(GITOPS, minReplicaCount=PEAK)
        user.commit(cannot_ignore, minReplicaCount=None)
        for name in cannot_ignore:
            user.git[name][1]["metadata"]["annotations"] = {"autoscaling.keda.sh/paused-replicas": str(PEAK)}
        user.sync()
        pass_cooldown(user, keda)
        user.type_in(advice.SET_MINIMUM_ONCE, cannot_ignore, with_running_count)
        user.commit(cannot_ignore, minReplicaCount=None)
        user.sync()
        pass_cooldown(user, keda)
        assert user.minimums() == user.each(PEAK)


def pass_cooldown(user, keda):
    """Give KEDA the time to stop an idle workload."""
    keda.reconcile()
    user.world.clock.advance(330)
    keda.reconcile()


def migrate_a_scaled_object(user):
    cannot_ignore = others(*GITOPS)
    user.kind = "ScaledObject"
    user.commit(minReplicaCount=PEAK)
    user.sync()
    with idle_keda(user.world) as keda:
        keda.reconcile()
        with user.no_pod_stops():
            user.type_in(advice.PIN_KEDA)
            keda.reconcile()
            user.add_ignore_rules()
            user.add_post_renderers()
            user.commit(others(*CONTROLLERS), minReplicaCount=None)
            user.sync()
            pass_cooldown(user, keda)
            user.await_replicas(PINNED)
            user.type_in(advice.SET_MINIMUM_ONCE, cannot_ignore, with_running_count)
            user.type_in(advice.HAND_OVER_SCALED_OBJECT, GITOPS)
            user.type_in(advice.UNPIN_KEDA)
            user.sync()
            pass_cooldown(user, keda)
        assert user.minimums() == user.each(PEAK)


def apply_the_scaled_object_of_init(user):
    user.start_fixed_fleet()
    namespace = user.world.namespace
    server = ModelServer(load_preset("vllm"), {"namespace": namespace}, 15.0)
    with idle_keda(user.world) as keda, user.no_pod_stops():
        for name in TOOLS:
            workload = ("Deployment", name)
            service = DiscoveredService(namespace, name, server, PEAK, "pod", "", None, workload, scalers=())
            text = scaled_object._render_scaled_object(service, "http://prometheus:9090")
            file = user.file(name, "scaled-object.yaml")
            file.write_text(text)
            user.copy(advice.APPLY_SCALED_OBJECT, text.replace("this file.", str(file)))
        pass_cooldown(user, keda)
        assert user.minimums() == user.each(PEAK)


def hand_over_a_recreated_hpa(user):
    user.start_at_peak()
    with user.no_pod_stops(), user.world.daemon() as daemon:
        user.world.kubectl("delete", "hpa", "--all")
        user.commit(minReplicas=PINNED, maxReplicas=12)
        user.sync()
        for hold in user.await_holds(daemon, "recreated with", others(*CONTROLLERS)).values():
            user.copy(advice.HOLD_HAND_OVER_RECREATED, hold)
        for hold in user.await_holds(daemon, "keeps minReplicas", CONTROLLERS).values():
            user.copy(advice.HOLD_HAND_OVER, hold)
        user.await_adoption(daemon)


def recreate_a_deleted_hpa(user):
    user.start_fixed_fleet()
    with user.no_pod_stops(), user.world.daemon() as daemon:
        user.create_hpas(daemon)
        daemon.tick()
        user.world.kubectl("delete", "hpa", "--all")
        for hold in user.await_holds(daemon, "it was deleted").values():
            user.copy(advice.HOLD_RECREATE, hold)
    with user.world.daemon() as daemon:
        user.await_adoption(daemon)


def give_up_autoscaling(user):
    """Set enough replicas, delete the HPA, and remove `scaling` last."""
    user.start_at_peak()
    with user.no_pod_stops(), user.world.daemon() as daemon:
        daemon.tick()
        user.commit_workloads(PEAK)
        user.sync()
        user.world.kubectl("delete", "hpa", "--all")  # Helm has pruned its own
        daemon.tick()
        remove_scaling(user)
        for _ in range(3):
            turn(daemon)
    assert not user.bounds()


def edit_policies(user, edit):
    for file in user.world.policies.iterdir():
        policy = yaml.safe_load(file.read_text())
        edit(policy["spec"])
        file.write_text(yaml.safe_dump(policy))


def remove_scaling(user):
    edit_policies(user, lambda spec: spec.pop("scaling"))


def remove_a_policy(user):
    user.start_at_peak()
    edit_policies(user, lambda spec: spec.update(mode="observe"))
    with user.no_pod_stops(), user.world.daemon() as daemon:
        daemon.tick()
        user.type_in(advice.FORGET_ORIGINAL)
        user.sync()
        turn(daemon)
        remove_scaling(user)
        turns_until(daemon, lambda: all(let_go(user.world, name) for name in TOOLS))


def uninstall_and_raise_again(user):
    user.start_at_peak()
    warnings = user.uninstall()  # it stops pods, and says so
    assert len(warnings) == len(TOOLS)
    for warning in warnings:
        user.copy(advice.RAISE_AGAIN, warning)
    user.await_hpa_sync()
    with user.no_pod_stops():
        pass


def uninstall_keeping_the_bounds(user):
    user.start_at_peak()
    with user.no_pod_stops():
        user.uninstall("--keep-bounds")
        user.sync()
        user.commit(minReplicas=PEAK)


@pytest.fixture
def user(world, helm_program):
    return User(world, helm_program)


ROWS_FOR_EACH_CHANGE = {"take_over_and_hand_back", "remove_min_replicas", "migrate_a_scaled_object", "remove_a_policy"}
"""Each scene takes about 15 s, so the others run before a release."""


def scene(row):
    keda = [pytest.mark.keda] if "scaled_object" in row else []
    release = [] if row in ROWS_FOR_EACH_CHANGE else [pytest.mark.release]
    return pytest.param(row, marks=keda + release)


@pytest.mark.usefixtures("hpa_controller")
@pytest.mark.parametrize("row", [scene(row) for row in advice.TABLE])
def test_following_the_advice_and_deploying_again_stops_no_pod(user, row):
    globals()[row](user)
    assert user.has_watched
    assert user.typed >= set(advice.TABLE[row])


@pytest.mark.usefixtures("hpa_controller")
def test_a_pin_from_the_commands_of_earlier_releases_is_still_a_persons(world, helm_program):
    managers = {"kubectl": "kubectl-patch", "helm3": "kubectl-edit", "argo": "trimtab-user"}
    user = User(world, helm_program)
    user.use(managers)
    user.deploy()
    user.hand_over(GITOPS)
    user.write_policies(maxReplicas=10)
    with world.daemon() as daemon:
        user.raise_to_peak(daemon)
        pin = json.dumps({"spec": {"minReplicas": 2, "maxReplicas": 2}})  # a tool's maximum would be restored
        for name, manager in managers.items():
            flags = [] if manager == "kubectl-patch" else [f"--field-manager={manager}"]
            world.kubectl("patch", "hpa", name, "-p", pin, *flags)
        holds = user.await_holds(daemon, "and that stays", managers)
        for _ in range(3):
            daemon.tick()
        assert user.bounds() == user.each((2, 2))
        for name, manager in managers.items():
            assert f"{manager} set minReplicas" in holds[name]
            user.copy(advice.HOLD_HAND_BACK, holds[name])
        daemon.tick_until(lambda _: user.bounds() == user.each((PEAK, 10)))
