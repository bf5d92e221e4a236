"""Prefill and decode policies: how `init` writes them, and the roles, pods and queries that follow from their link."""

import json

import pytest

from trimtab_common.kubernetes.pods import Pod
from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import deserialize_policies, load_files, serialize_policies
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.roles import ROLE_LABEL, Role
from trimtab_common.signals import Signal
from trimtab_controller.commands.init import gateway, templates
from trimtab_controller.commands.init.discovery import ModelServer, group_into_services
from trimtab_controller.commands.init.pools import link_pools
from trimtab_controller.commands.replay.slo_option import with_objectives
from trimtab_controller.model.snapshot import Known
from trimtab_controller.observe.diagnosis.role_warnings import describe_unused_prefill_pods, describe_wrong_roles
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory
from trimtab_controller.observe.kubernetes.roster import Evidence, Roster, update_roster
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.prometheus.promql import optional_queries_for
from trimtab_controller.observe.prometheus.response import QueryResult

VLLM = load_preset("vllm")
PODS = tuple(
    Pod(role, role, "10.0.0.1", ready=True, terminating=False, workload=f"Deployment/{role}", labels={ROLE_LABEL: role})
    for role in Role
)


def file(name, **changes):
    spec = {"instances": {"selector": {"service": name}}, "signals": {"preset": "vllm"}, "routing": {}, **changes}
    spec = {section: value for section, value in spec.items() if value is not None}
    document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": name}, "spec": spec}
    return PolicyFile(f"{name}.yaml", json.dumps(document).encode())


DECODE = file("d", routing={"prefill": "p"})


def policies(*files):
    return [item.policy for item in load_files(files).policies]


def roster_of(policy, pods):
    scraped = dict.fromkeys(pod.name for pod in pods)
    evidence = Evidence(has_answered=True, scraped=scraped, targets=frozenset(scraped))
    return update_roster(policy, KubeView(pods=Known(pods)), evidence, Roster())


def discover(labels_by_pod):
    common = {"namespace": "models", "instance": "10.0.0.1:8000"}
    servers = [ModelServer(VLLM, {**common, **labels, "pod": pod}, 15.0) for pod, labels in labels_by_pod.items()]
    cluster = ClusterInventory(
        workloads={("models", pod): ("Deployment", pod) for pod in labels_by_pod},
        roles={("models", pod): pod.rpartition("-")[2] for pod in labels_by_pod},
    )
    fleet, _ = group_into_services(servers, cluster, lambda _: QueryResult((), ()))
    return link_pools(fleet)


@pytest.mark.parametrize(
    ("others", "message"),
    [
        pytest.param([], "there is no valid policy default/p", id="missing"),
        pytest.param([file("p", routing={"prefill": "q"}), file("q")], "is a decode policy", id="chained"),
        pytest.param([file("p", mode="observe")], "mode: observe", id="observe only"),
        pytest.param([file("p", routing=None)], "add `routing: {}`", id="no routing"),
        pytest.param([file("p", instances={"selector": {"service": "d"}})], "podTargetLabels", id="same series"),
    ],
)
def test_a_broken_link_is_reported_and_stops_no_policy(others, message):
    loaded = load_files([DECODE, *others])
    (warning,) = loaded.warnings
    assert (warning.file, warning.field) == ("d.yaml", "spec.routing.prefill")
    assert message in warning.message
    assert len(loaded.policies) == 1 + len(others)


def test_a_policy_cannot_prefill_for_itself():
    (fault,) = load_files([file("d", routing={"prefill": "d"})]).faults
    assert "itself" in fault.message


@pytest.mark.parametrize(("slo", "seconds"), [(None, 2), ({"itl": "50ms"}, 2), ({"ttft": "3s", "itl": "50ms"}, 3)])
def test_a_prefill_policy_has_only_a_ttft_target_also_in_a_history_file(slo, seconds):
    _, item = load_files([DECODE, file("p", slo=slo)]).policies
    (stored,) = deserialize_policies(serialize_policies([item]))
    assert stored.policy.spec == item.policy.spec
    assert item.policy.spec.slo.tokens == {Signal.TTFT: seconds}
    assert with_objectives(stored, {"ttft": "1s", "itl": "1s"}).policy.spec.slo.tokens == {Signal.TTFT: 1}


def test_a_last_good_policy_loses_its_role_with_the_link():
    before = load_files([DECODE, file("p")]).policies
    after = load_files([file("d"), file("p", mode="broken")], before).policies
    assert [item.policy for item in after] == policies(file("d"), file("p"))


def test_only_decode_servers_are_read_for_cache_usage_instead_of_input_tokens():
    compared = {Signal.CACHE_USAGE, Signal.PREFILL_TOKENS}
    read = [
        {query.measurement for query in optional_queries_for(policy, VLLM)} & compared
        for policy in policies(DECODE, file("p"), file("whole"))
    ]
    assert read == [{Signal.CACHE_USAGE}, {Signal.PREFILL_TOKENS}, {Signal.PREFILL_TOKENS}]


@pytest.mark.parametrize(
    ("labels", "shares_series"),
    [
        pytest.param(lambda role: {"service": role}, False, id="two Services"),
        pytest.param(lambda _: {"service": "llm"}, True, id="one Service"),
        pytest.param(lambda _: {"job": "llm"}, True, id="one PodMonitor"),
        pytest.param(lambda role: {"service": "llm", "llm_d_ai_role": role}, False, id="label in the series"),
    ],
)
def test_init_writes_two_policies_that_each_find_their_own_pods(labels, shares_series):
    fleet, notices = discover({role: labels(role) for role in ("decode", "prefill")})
    written = policies(*(PolicyFile(each.name, templates.render_policy(each).encode()) for each in fleet))
    assert not notices
    assert [policy.spec.role for policy in written] == [Role.DECODE, Role.PREFILL]
    assert [route.service for route in gateway.list_routes(fleet)] == [written[0].key]
    for policy in written:
        roster = roster_of(policy, PODS)
        assert [pod.name for pod in roster.pods] == [policy.spec.role]
        assert describe_wrong_roles(policy, roster) is None
        assert (policy.spec.shares_series, policy.spec.routing.prefillSidecar) == (shares_series, False)


def test_init_pairs_pools_by_name_and_reports_a_prefill_pool_without_a_partner():
    fleet, (notice,) = discover({name: {"service": name} for name in ("a-decode", "a-prefill", "b-prefill")})
    assert {service.name: service.prefill for service in fleet} == {"a-decode": "a-prefill", "a-prefill": None}
    assert "b-prefill is left out" in notice


@pytest.mark.parametrize(
    ("source", "pods", "message"),
    [
        (file("m"), PODS, "mixes"),
        (file("m"), PODS[:1], "no decode policy names it"),
        (DECODE, PODS[:1], "only prefill"),
    ],
    ids=["mixed", "not named", "swapped"],
)
def test_pods_of_the_wrong_role_are_reported(source, pods, message):
    (policy,) = policies(source)
    assert message in describe_wrong_roles(policy, roster_of(policy, pods))


@pytest.mark.parametrize(("files", "warnings"), [([DECODE], 1), ([DECODE, file("p")], 0)], ids=["unused", "used"])
def test_prefill_pods_without_a_policy_are_reported(files, warnings):
    rosters = {policy.key: roster_of(policy, PODS) for policy in policies(*files)}
    assert len([*describe_unused_prefill_pods(rosters, {"default": Known(PODS)})]) == warnings
