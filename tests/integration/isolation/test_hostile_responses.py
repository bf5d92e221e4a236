"""One tenant's malformed data does not affect other tenants, and it recovers once its data is valid."""

import gzip
import json
import math
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest
from support.eventually import eventually
from support.teams import TeamPrometheus, answer, policy, write

from lab.clock import VirtualClock

pytestmark = [pytest.mark.integration, pytest.mark.real_start]

DEEP = b"[" * 100_000
MEMORY_LIMIT_BYTES = 256 << 20
"""As in manifests/base/deployment.yaml."""


@pytest.fixture
def theirs(clock):
    with TeamPrometheus(clock) as running:
        yield running


def write_policies(folder, their_url):
    signals = {**policy("odd")["spec"]["signals"], "prometheus": their_url}
    write(folder, good=policy("good"), odd=policy("odd", signals=signals))


@pytest.fixture
def controller(theirs, house):
    write_policies(house.policies, theirs.url)
    running = house.start_controller()
    house.assert_each_tick_publishes("good", "odd")
    return running


def key(team, name):
    return f"trimtab:{{models/{team}}}:{name}"


def ranking(*rows):
    return json.dumps({"v": 1, "published_at": 1.0, "endpoints": rows})


def served(house, team):
    """The addresses that the team's clients are sent to, and whether the document is whole."""
    document = json.loads(house.look.get(key(team, "ranking")))
    return sorted(row["endpoint"] for row in document["endpoints"])


WHOLE = [f"http://10.0.0.{n}:80" for n in range(1, 4)]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        pytest.param("ranking", DEEP, id="deep"),
        pytest.param("ranking", b"\xff\xfe", id="no-text"),
        pytest.param("ranking", ranking({"instance": 5, "weight": 0.5}), id="number-as-instance"),
        pytest.param(
            "ranking",
            ranking({"instance": "a", "weight": 1.7e308}, {"instance": "b", "weight": 1.7e308}),
            id="huge-weights",
        ),
        pytest.param("ranking", '{"endpoints":[{"instance":"\\ud800","weight":0.5}]}', id="half-a-character"),
        pytest.param("ranking", b"x" * (20 << 20), id="20-MiB"),
        pytest.param("limit", b"9" * 5_000_000, id="limit-of-5-million-digits"),
        pytest.param("limit", b"\xff", id="limit-no-text"),
    ],
)
def test_malformed_redis_data_from_a_worker_stops_no_policy(house, controller, name, value):
    limit = house.look.get(key("odd", "limit"))
    house.look.set(key("odd", name), value)
    house.assert_each_tick_publishes("good", "odd", ticks=1)
    assert served(house, "odd") == WHOLE
    assert house.look.get(key("odd", "limit")) == limit
    house.assert_each_tick_publishes("good", "odd")
    assert controller.get("/healthz")[0] == 200


def vector(*elements):
    return {"status": "success", "data": {"resultType": "vector", "result": elements}}


def odd_values(value):
    def say(query):
        said = answer(query, VirtualClock())
        for element in said["data"]["result"]:
            element["value"][1] = value
        return said

    return say


@pytest.mark.parametrize(
    "say",
    [
        pytest.param(lambda _: DEEP, id="deep"),
        pytest.param(lambda _: vector({"metric": None, "value": [1, "1"]}), id="metric-null"),
        pytest.param(lambda _: vector({"metric": [], "value": [1, "1"]}), id="metric-list"),
        pytest.param(
            lambda _: vector({"metric": {"instance": ["a"], "service": "odd"}, "value": [1, "1"]}), id="label-list"
        ),
        pytest.param(
            lambda _: vector({"metric": {"instance": "\ud800", "service": "odd"}, "value": [1, "1"]}),
            id="half-a-character",
        ),
        pytest.param(
            lambda _: vector({"metric": {"instance": "x" * 1_000_000, "service": "odd"}, "value": [1, "1"]}),
            id="1-MB-label",
        ),
        pytest.param(lambda _: {"status": "error", "error": "\ud800\x1b[31m"}, id="odd-error"),
        pytest.param(lambda _: {**vector(), "warnings": ["\ud800"]}, id="odd-warning"),
        pytest.param(odd_values("1.7976931348623157e308"), id="DBL_MAX"),
        pytest.param(odd_values("-1"), id="negative"),
        pytest.param(odd_values("NaN"), id="NaN"),
        pytest.param(odd_values("x"), id="no-number"),
    ],
)
def test_malformed_prometheus_response_is_missing_data_for_its_policy_only(house, controller, theirs, say):
    theirs.say = say
    theirs.asked.clear()
    house.assert_each_tick_publishes("good", ticks=4)
    assert len({parse_qs(urlsplit(path).query).get("time", [""])[0] for path, _ in theirs.asked} - {""}) == 4
    assert controller.get("/healthz")[0] == 200
    assert not controller.lines("bug")
    assert served(house, "odd") == WHOLE
    theirs.say = theirs.answer
    house.assert_each_tick_publishes("good", "odd")


def large_answers():
    yield "15 MB of objects", b'{"status":"success","data":[' + b"{}," * 5_000_000 + b"{}]}", {}
    yield "4 MB of objects", b'{"status":"success","data":[' + b"{}," * 1_300_000 + b"{}]}", {}
    yield "gzip bomb", gzip.compress(b"[" * (256 << 20), 1), {"Content-Encoding": "gzip"}


def test_no_response_exceeds_the_manifests_memory_limit(process_house):
    house = process_house

    def serve_repeatedly(body, headers):
        theirs.headers, theirs.say = headers, lambda _: body
        asked = len(theirs.asked)
        published = house.seq("good")
        eventually(lambda: len(theirs.asked) > asked + 3)
        eventually(lambda: house.seq("good") > published)

    with TeamPrometheus() as theirs:
        write_policies(house.policies, theirs.url)
        daemon = house.daemon()
        eventually(lambda: house.seq("odd"))
        for name, body, headers in large_answers():
            serve_repeatedly(body, headers)
            status = Path(f"/proc/{daemon.process.pid}/status").read_text()
            peak = next(int(line.split()[1]) << 10 for line in status.splitlines() if line.startswith("VmHWM"))
            assert peak < MEMORY_LIMIT_BYTES, name
        assert math.isfinite(daemon.metrics()["trimtab_ticks_missed_total"])
