"""The heartbeat's script in a real Redis: its sum, clients that come and go, and nonsense."""

import json
import random
import time

import pytest
from balancer_lab import eventually

from trimtab.balancer.heartbeat import SCRIPT

pytestmark = pytest.mark.integration

A, B = "http://10.0.0.1:8000", "http://10.0.0.2:8000"


def written(row):
    return json.dumps(row, separators=(",", ":"))


def beat(lab, client, row, max_age=600_000):
    reply = lab.client.eval(
        SCRIPT, 1, lab.keys.inflight, client, row if isinstance(row, str) else written(row), 600_000, max_age
    )
    return json.loads(reply[2])


@pytest.mark.parametrize("write", [written, json.dumps], ids=["as the library writes", "with blanks"])
def test_total_has_exact_counts_on_every_heartbeat_and_service_times_on_recompute(lab, write):
    rng = random.Random(1)
    rows = {}
    for turn in range(300):
        client = rng.choice("xyz")
        rows[client] = {
            "n": {name: rng.randrange(5) for name in (A, B) if rng.random() < 0.7},
            "f": {A: round(rng.random(), 2)} if rng.random() < 0.3 else {},
            "w": {name: [round(rng.random(), 2), round(rng.random(), 4)] for name in (A, B) if rng.random() < 0.7},
        }
        anew = turn % 7 == 0
        total = beat(lab, client, write(rows[client]), max_age=0 if anew else 600_000)
        if anew:
            summed = dict(rows)
        assert total["clients"] == len(rows)
        for kind in "nf":
            for name in (A, B):
                assert total[kind].get(name, 0) == pytest.approx(sum(row[kind].get(name, 0) for row in rows.values()))
        for name in (A, B):
            for i in (0, 1):
                expected = sum(row["w"].get(name, (0, 0))[i] for row in summed.values())
                assert total["w"].get(name, (0, 0))[i] == pytest.approx(expected, abs=1e-9)
    assert beat(lab, "x", rows["x"], max_age=0)["clients"] == 3
    beat(lab, "x", "")
    total = beat(lab, "y", rows["y"])
    assert (total["clients"], total["n"][A]) == (2, sum(rows[client]["n"].get(A, 0) for client in "yz"))
    beat(lab, "y", "")
    beat(lab, "z", "")
    assert not lab.client.exists(lab.keys.inflight)


def test_joining_and_leaving_clients_do_not_trigger_a_recompute(lab):
    beat(lab, "first", {"n": {A: 1}})
    before = lab.client.info("commandstats")["cmdstat_hgetall"]["calls"]
    for n in range(50):
        assert beat(lab, f"{n}", {"n": {A: 1}})["n"] == {A: n + 2}
    for n in range(50):
        beat(lab, f"{n}", "")
    assert beat(lab, "first", {"n": {A: 1}})["n"] == {A: 1}
    assert lab.client.info("commandstats")["cmdstat_hgetall"]["calls"] == before


NONSENSE = [
    *("{", "3", "[]", "[" * 5000, '{"n": 3}', '{"n": {"a": "x"}}', '{"w": {"a": 3}}', '{"w": {"a": ["x", 1]}}'),
    *(
        f'{{"clients": {n}, "n": {{"a": {n}}}, "f": {{}}, "w": {{"a": [{n}, 1]}}}}'
        for n in ("1e999", "-1e999", "NaN", '"x"')
    ),
]


@pytest.mark.parametrize("row", NONSENSE, ids=lambda row: row[:60])
def test_malformed_heartbeat_row_does_not_affect_other_clients(lab, row):
    lab.client.hset(lab.keys.inflight, "bad", f"{int(time.time() * 1000) + 60_000} {row}")
    for _ in range(3):
        assert beat(lab, "good", {"n": {A: 2}})["n"] == {A: 2}
        beat(lab, "bad", row)
    lab.client.hset(lab.keys.inflight, "total", f"{int(time.time() * 1000)} {row}")
    assert beat(lab, "good", {"n": {A: 2}})["n"][A] in (0, 2), "a false sum stands for a second"
    assert beat(lab, "good", {"n": {A: 2}}, max_age=0)["n"] == {A: 2}


def test_clients_keep_sharing_counts_while_one_writes_malformed_data(lab, follow):
    def heartbeats():
        return lab.client.info("commandstats").get("cmdstat_evalsha", {}).get("calls", 0)

    lab.publish(1, {A: 0.5, B: 0.5})
    one, two = follow(), follow()
    held = []
    for row in NONSENSE:
        held.append(one.pick())
        enough = heartbeats() + 6
        while heartbeats() < enough:
            for balancer in (one, two):
                balancer.pick().release()  # a busy client beats often
            lab.client.hset(lab.keys.inflight, "bad", f"{int(time.time() * 1000) + 3000} {row}")
            lab.client.hset(lab.keys.inflight, "total", f"{int(time.time() * 1000)} {row}")
            assert one.status().fault == two.status().fault == "", row[:60]
        eventually(
            lambda: two.pick().release() or two._selector._known[A].shared + two._selector._known[B].shared >= len(held)
        )


def test_a_row_and_a_total_without_service_times_are_counted(lab):
    beat(lab, "new", {"n": {A: 1}, "f": {}, "w": {A: [2, 0.5]}})
    lab.client.hset(lab.keys.inflight, "old", f'{int(time.time() * 1000) + 600_000} {{"n":{{"{A}":4}},"f":{{}}}}')
    lab.client.hset(lab.keys.inflight, "total", f'{int(time.time() * 1000)} {{"clients":2,"n":{{"{A}":5}},"f":{{}}}}')
    assert beat(lab, "new", {"n": {A: 1}, "f": {}, "w": {A: [2, 0.5]}}) == {
        "clients": 2,
        "n": {A: 5},
        "f": {},
        "w": {A: [2, 0.5]},
    }
