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
RABBITMQ = {"broker": "rabbitmq", "urlFile": "url"}


@pytest.mark.parametrize(
    ("changes", "warning"),
    [
        pytest.param(PLAIN | SLEEPING, "spec.scaling.idleAfter: must exceed the longest task", id="a plain list"),
        pytest.param(PLAIN, None, id="a plain list that never sleeps"),
        pytest.param(SLEEPING, None, id="a framework"),
        pytest.param(SLEEPING | {"backlog": RABBITMQ | {"celery": "a"}}, "the longest task", id="Celery on RabbitMQ"),
        pytest.param(SLEEPING | {"backlog": RABBITMQ | {"dramatiq": "a"}}, None, id="Dramatiq on RabbitMQ"),
        pytest.param(SLEEPING | {"backlog": RABBITMQ | {"queue": "a"}}, None, id="a plain queue"),
        pytest.param(PLAIN | SLEEPING | INSTANCES | SIGNALS, None, id="metrics"),
        pytest.param({"slo": {}}, "spec.slo: no latency target is set, assuming latency 60s", id="no target"),
    ],
)
def test_validate_names_what_it_assumes_about_the_tasks(load, changes, warning):
    warnings = assumed_slo_warnings(load(BARE | changes).policies)
    assert [warning in str(each) for each in warnings] == ([True] if warning else [])


@pytest.mark.parametrize(
    ("backlog", "names"),
    [
        pytest.param({"celery": "a,b"}, ("a", "b"), id="commas"),
        pytest.param({"rq": [" a , b", "c,a,"], "prefix": "shop:"}, ("a", "b", "c"), id="spaces and repetitions"),
        pytest.param(RABBITMQ | {"dramatiq": "a,b", "caFile": "ca.crt"}, ("a", "b"), id="RabbitMQ"),
        pytest.param(RABBITMQ | {"celery": [7], "broker": "RabbitMQ"}, ("7",), id="other spellings"),
        pytest.param({"list": "a,b"}, ("a,b",), id="a key stays whole"),
        pytest.param(RABBITMQ | {"queue": "a,b"}, ("a,b",), id="a plain queue stays whole"),
    ],
)
def test_a_frameworks_names_split_at_commas(load, backlog, names):
    loaded = load(BARE | {"backlog": backlog})
    assert (loaded.faults, loaded.warnings) == ((), ())
    assert loaded.policies[0].policy.spec.backlog.names == names


@pytest.mark.parametrize(("kind", "name"), [("celery", "a b"), ("list", "a, b")])
def test_a_name_with_a_space_gets_a_warning(load, kind, name):
    (warning,) = load(BARE | {"backlog": {kind: name}}).warnings
    assert (warning.field, warning.message.endswith("write [a, b]")) == (f"spec.backlog.{kind}", True)


@pytest.mark.parametrize(
    ("backlog", "message"),
    [
        pytest.param({"celery": ",".join(map(str, range(21)))}, "20", id="too many names"),
        pytest.param({"celery": " , "}, "at least 1", id="no name"),
        pytest.param({"celery": [{"a": 1}]}, "spec.backlog.celery", id="no text"),
        pytest.param({"celery": "a", "rq": "b"}, "one of celery, rq, dramatiq and list", id="two kinds"),
        pytest.param(RABBITMQ, "one of celery, dramatiq and queue", id="no kind"),
        pytest.param({"celery": "a", "broker": "kafka"}, "rabbitmq", id="another broker"),
        pytest.param({"queue": "a"}, "queue needs `broker: rabbitmq`", id="queue on Redis"),
        pytest.param({"celery": "a", "url": "amqp://rabbitmq"}, "set `broker: rabbitmq`", id="AMQP on Redis"),
        pytest.param({"celery": "a", "caFile": "ca.crt"}, "--redis-ca-file", id="caFile on Redis"),
        pytest.param({"list": "a", "prefix": "shop:"}, "give the whole key", id="prefix for a list"),
        pytest.param(RABBITMQ | {"rq": "a"}, "RQ runs only on Redis", id="RQ on RabbitMQ"),
        pytest.param(RABBITMQ | {"list": "a"}, "give the name as `queue`", id="list on RabbitMQ"),
        pytest.param(RABBITMQ | {"celery": "a", "prefix": "shop:"}, "only to keys in Redis", id="prefix on RabbitMQ"),
        pytest.param({"celery": "a", "broker": "rabbitmq", "url": "http://rabbitmq"}, "give a urlFile", id="no file"),
    ],
)
def test_a_backlog_that_cannot_work_as_written_is_refused_with_the_cause(load, backlog, message):
    (fault,) = load(BARE | {"backlog": backlog}).faults
    assert message in str(fault)


def test_a_url_in_place_of_the_brokers_name_is_not_repeated(load):
    (fault,) = load(BARE | {"backlog": {"celery": "a", "broker": "amqp://guest:hunter2@rabbitmq//"}}).faults
    assert ("urlFile" in str(fault), "hunter2" in str(fault)) == (True, False)
