"""A policy whose workers have a backlog and no metrics."""

import json

import pytest

from trimtab_common.policy.jsonschema import policy_schema
from trimtab_common.policy.load import assumed_slo_warnings, load_paths
from trimtab_common.policy.standalone import is_only_for_serve

SCALING = {"scaleTargetRef": {"name": "workers"}, "minReplicas": 1, "maxReplicas": 20}
BARE = {"backlog": {"celery": ["celery", "images"]}, "slo": {"latency": "2m"}, "scaling": SCALING}
SIGNALS = {"signals": {"preset": "fastapi"}}
INSTANCES = {"instances": {"selector": {"app": "workers"}}}


def document(spec):
    return {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": "workers"}, "spec": spec}


@pytest.fixture
def load(tmp_path):
    def load_spec(spec):
        (tmp_path / "workers.yaml").write_text(json.dumps(document(spec)))
        return load_paths([tmp_path], is_only_for_serve)

    return load_spec


@pytest.mark.parametrize("extra", [{}, INSTANCES, {"routing": {}}], ids=["bare", "with instances", "with routing"])
def test_a_backlog_a_target_and_scaling_are_a_whole_spec(load, extra):
    loaded = load(BARE | extra)
    assert (loaded.faults, loaded.warnings) == ((), ())


@pytest.mark.parametrize("spec", [BARE | SIGNALS, {"scaling": SCALING}], ids=["with signals", "without a backlog"])
def test_any_other_policy_needs_instances(load, spec):
    assert [fault.field for fault in load(spec).faults] == ["spec.instances"]


def test_editors_require_instances_unless_there_is_a_backlog_without_signals():
    spec = policy_schema()["definitions"]["Spec"]
    assert "required" not in spec
    assert spec["if"] == {"required": ["backlog"], "not": {"required": ["signals"]}}
    assert spec["else"] == {"required": ["instances"]}


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({"backlog": {"list": "tasks"}}, "spec.scaling"),
        (BARE | {"instances": {"selector": {"app": "workers"}, "key": "instance"}}, "spec.instances.key"),
        (BARE | {"instances": {"selector": {"app": "workers"}, "allow": ["10.0.0.0/8"]}}, "spec.instances.allow"),
        (BARE | {"slo": {"errors": "1%"}}, "spec.slo.errors"),
    ],
)
def test_the_advice_for_a_backlog_never_names_routing(load, spec, field):
    loaded = load(spec)
    (finding,) = (*loaded.faults, *loaded.warnings)
    assert finding.field == field
    assert "routing" not in finding.message


@pytest.mark.parametrize(
    ("changes", "seconds", "is_stated"),
    [({}, 120.0, True), ({"slo": {"quantile": 0.9}}, 60.0, False), ({"slo": {}, **INSTANCES, **SIGNALS}, 0.5, False)],
    ids=["stated", "assumed", "with metrics"],
)
def test_tasks_without_metrics_have_a_default_target_of_a_minute(load, changes, seconds, is_stated):
    slo = load(BARE | changes).policies[0].policy.spec.slo
    assert (slo.latency, slo.sets("latency")) == (seconds, is_stated)


SLEEPING = {"scaling": SCALING | {"minReplicas": 0, "idleAfter": "10m"}}
PLAIN = {"backlog": {"list": "tasks"}}


@pytest.mark.parametrize(
    ("changes", "warning"),
    [
        pytest.param(PLAIN | SLEEPING, "spec.scaling.idleAfter: must exceed the longest task", id="a plain list"),
        pytest.param(PLAIN, None, id="a plain list that never sleeps"),
        pytest.param(SLEEPING, None, id="a framework"),
        pytest.param(PLAIN | SLEEPING | INSTANCES | SIGNALS, None, id="metrics"),
        pytest.param({"slo": {}}, "spec.slo: no latency target is set, assuming latency 60s", id="no target"),
    ],
)
def test_validate_names_what_it_assumes_about_the_tasks(load, changes, warning):
    warnings = assumed_slo_warnings(load(BARE | changes).policies)
    assert [warning in str(each) for each in warnings] == ([True] if warning else [])
