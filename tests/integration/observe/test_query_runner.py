"""A bad Prometheus response affects only the policy that queried it."""

from urllib.parse import parse_qs, urlsplit

import pytest
from support.eventually import PATIENCE_SECONDS

from lab.no_skew import NO_SKEW
from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.observe.metrics_reader import MetricsReader

pytestmark = pytest.mark.integration

AT = 1_790_000_000.0


def vector(*series):
    return {"status": "success", "data": {"resultType": "vector", "result": list(series)}}


def one(name, value="2"):
    return {"metric": {"service": name, "pod": f"{name}-0"}, "value": [AT, value]}


def failing(status, text):
    return lambda handler: handler.reply({"status": "error", "errorType": "internal", "error": text}, status)


def hang(handler):
    handler.server.clock.fire_next_timer()  # the time limit of this query
    handler.server.released.wait()


@pytest.fixture
def world(serve, policy, clock):
    """A server on which the query of policy `a` goes wrong, and the answers of three ticks."""

    def start(wrong):
        def behave(handler):
            (query,) = parse_qs(urlsplit(handler.path).query).get("query", [""])
            if "slow_metric" in query:
                wrong(handler)
            else:
                handler.reply(vector(*([one("b")] if "fine_metric" in query else [])))

        server = serve(behave)
        server.clock = clock
        reader = MetricsReader(
            Settings(prometheus_url=server.url, prometheus_timeout_seconds=PATIENCE_SECONDS), clock, NO_SKEW
        )
        slow = {name: {"query": f"sum by ($by) (slow_metric_{name}{{$selector}})"} for name in ("rate", "latency")}
        policies = [
            policy("a", signals=slow),
            policy("b", signals={"rate": {"query": "sum by ($by) (fine_metric{$selector})"}}),
        ]
        answers = [reader.read(policies, AT + 15 * tick, Deadline.after(3600, clock)) for tick in range(3)]
        reader.close()
        return answers

    return start


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        pytest.param(failing(503, "query timed out in expression evaluation"), "timed out", id="too slow"),
        pytest.param(failing(500, "expanding series: corrupted chunk"), "corrupted", id="a fault of its storage"),
        pytest.param(lambda handler: handler.reply(b"<html>", 504), "HTTP 504", id="a proxy gives up"),
        pytest.param(hang, f"no answer within {PATIENCE_SECONDS} s", id="no answer"),
    ],
)
def test_failing_query_affects_only_its_own_policy(world, wrong, words):
    for answer in world(wrong):
        assert answer.policies["models/b"].values[Signal.RATE] == {"b-0": 2.0}
        assert answer.policies["models/b"].problem is None
        assert words in answer.policies["models/a"].failed[Signal.RATE]
        assert answer.policies["models/a"].problem is None  # what else it asked is whole
        told = [problem for problem in answer.problems if problem.policy == "models/a"]
        assert any("signal rate: " in problem and words in problem for problem in told)
        assert all(problem.policy for problem in answer.problems)


def test_shared_query_broken_by_one_policy_is_retried_in_parts(serve, policy):
    def behave(handler):
        (query,) = parse_qs(urlsplit(handler.path).query).get("query", [""])
        if "metric" in query and "c" in query.partition("service=")[2]:
            handler.reply({"status": "error", "error": "found duplicate series for the match group"}, 422)
        else:
            handler.reply(vector(*(one(name) for name in "abde" if f'"{name}' in query or f"|{name}" in query)))

    reader = MetricsReader(Settings(prometheus_url=serve(behave).url, prometheus_timeout_seconds=PATIENCE_SECONDS))
    policies = [policy(name, signals={"rate": {"query": "sum by ($by) (metric{$selector})"}}) for name in "abcde"]
    answer = reader.read(policies, AT, Deadline.after(PATIENCE_SECONDS))
    reader.close()
    known = {key: bool(metrics.values.get(Signal.RATE)) for key, metrics in answer.policies.items()}
    assert known == {f"models/{name}": name != "c" for name in "abcde"}
    assert [problem.policy for problem in answer.problems if "duplicate" in problem] == ["models/c"]


REMARKS = [f'PromQL warning: bucket label "le" is missing for metric name "m{number}"' for number in range(10)]
OMITTED = "12 more warning annotations omitted"


@pytest.mark.parametrize(
    ("said", "partial"),
    [
        pytest.param({"isPartial": True}, True, id="VictoriaMetrics cluster without a storage node"),
        pytest.param({"isPartial": False}, False, id="VictoriaMetrics cluster, whole"),
        pytest.param({"warnings": ["PromQL warning: bucket label le is missing"]}, False, id="a remark on the query"),
        pytest.param({"warnings": ["store x: down"]}, True, id="Thanos without a store"),
        pytest.param({"warnings": [*REMARKS, OMITTED]}, False, id="more remarks than Prometheus 3 lists"),
        pytest.param({"warnings": [*REMARKS[1:], "store x: down", OMITTED]}, True, id="a failed store among them"),
    ],
)
def test_partial_responses_are_detected(serve, policy, said, partial):
    reader = MetricsReader(
        Settings(
            prometheus_url=serve(lambda handler: handler.reply(vector(one("svc")) | said)).url,
            prometheus_timeout_seconds=PATIENCE_SECONDS,
        )
    )
    answer = reader.read([policy()], AT, Deadline.after(PATIENCE_SECONDS))
    reader.close()
    assert (answer.policies["models/svc"].problem is not None) == partial
    assert any(problem.partial for problem in answer.problems) == partial
