"""Through a real Envoy, a server is told its data-parallel rank, and API keys tell tenants apart without leaking."""

import json
from concurrent.futures import ThreadPoolExecutor
from typing import ClassVar

import pytest
import requests
from integration.gateway.model_fleet import NAMESPACE, Fleet, Handler, post
from support.eventually import PATIENCE_SECONDS, eventually

from trimtab.contract import Admission

POLICY = f"{NAMESPACE}/llm"
LLM = {"llm": True, "prefix_aware": True}
FLOODING_KEY = "sk-of-the-flooding-tenant"


class Recording(Handler):
    seen: ClassVar[list] = []

    def do_POST(self):  # noqa: N802 - named by http.server
        self.seen.append(self.headers)
        super().do_POST()


@pytest.fixture
def fleet(tmp_path):
    Recording.seen.clear()
    with Fleet(tmp_path) as fleet:
        yield fleet


def test_each_prompt_stays_on_one_rank_whatever_rank_the_client_names(fleet):
    fleet.publish("llm", [fleet.server("a", ["m"], Recording)], engines=4, **LLM)
    gateway = fleet.gateway(POLICY)
    for number in [*range(16)] * 2:
        assert post(gateway, headers={"X-data-parallel-rank": "9"}, model="m", input=f"{number} " * 5000).ok
    ranks = [headers.get_all("X-data-parallel-rank") for headers in Recording.seen]
    assert ranks[:16] == ranks[16:]
    assert 1 < len({rank for (rank,) in ranks}) == len({rank for (rank,) in ranks} & set("0123"))


def test_a_flooding_key_yields_and_appears_nowhere(fleet, tmp_path):
    server = fleet.server("a", ["m"], Recording)
    fleet.publish("llm", [server], admission=Admission(first_token_seconds=2.0), **LLM)
    gateway = fleet.gateway(POLICY)
    url = f"http://127.0.0.1:{fleet.metrics_ports[gateway]}"
    replies = []

    def send(key, characters):
        body = {"model": "m", "input": f"{len(replies)} ".ljust(characters, "x"), "stream": True}
        replies.append(pool.submit(post, gateway, headers={"Authorization": f"Bearer {key}"}, **body))
        eventually(lambda: fleet.metric(gateway, "arrivals_total") == len(replies))

    def flood_until_listed():
        """Keep a queue in front of the server, which sends no tokens."""
        if fleet.metric(gateway, "waiting_requests") < 4:
            send(FLOODING_KEY, 100_000)
        (service,) = requests.get(f"{url}/trimtab/services", timeout=PATIENCE_SECONDS).json()["services"]
        return service["queue"]["yielding"] and fleet.metric(gateway, "yielded_total", "flood") and service

    with ThreadPoolExecutor(32) as pool, fleet:
        send("sk-of-another", 50_000)
        service = eventually(flood_until_listed)
        metrics = requests.get(f"{url}/metrics", timeout=PATIENCE_SECONDS).text
        stored = repr([fleet.redis.hgetall(key) for key in fleet.redis.scan_iter(_type="hash")])
    (row,) = service["queue"]["yielding"]
    assert (row["reason"], row["tenant"][:8]) == ("flood", "API key ")
    logs = "".join(path.read_text() for path in tmp_path.rglob("*.log"))
    assert FLOODING_KEY not in json.dumps(service) + metrics + stored + logs
    assert row["tenant"] not in metrics + stored
    assert Recording.seen[-1]["Authorization"] == f"Bearer {FLOODING_KEY}"
    assert not any("x-trimtab-key-digest" in headers for headers in Recording.seen)
