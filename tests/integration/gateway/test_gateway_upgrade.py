"""The picker works with the previous release's `envoy.yaml`, and with the oldest and the newest stored Redis data."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from itertools import islice

import pytest
import requests
from integration.gateway.model_fleet import Fleet, be_patient, get, post
from support import stored_data
from support.eventually import PATIENCE_SECONDS, eventually
from support.releases import PREVIOUS, unpack_previous_release

from lab import gateway as lab_gateway
from lab.ports import free_port
from trimtab.contract import Keys, policy_index_key

KEYS = Keys("default/llm")
MODEL = "simulated"
LIMIT = 4
METRICS = {
    "admission_shared": "gauge",
    "arrivals_total": "counter",
    "expected_cached_bytes_total": "counter",
    "failures_total": "counter",
    "index_blocks": "gauge",
    "late_total": "counter",
    "pick_seconds": "histogram",
    "picks_total": "counter",
    "prompt_bytes_total": "counter",
    "refused_total": "counter",
    "unread_prompts_total": "counter",
    "unrouted_total": "counter",
    "wait_seconds": "histogram",
    "waiting_requests": "gauge",
}


@pytest.fixture(scope="module", params=["8760708", PREVIOUS])
def release_folder(request):
    return stored_data.FOLDER / request.param


@pytest.fixture(scope="module")
def fleet(release_folder, tmp_path_factory):
    """Two servers in place of the recorded ones. They list no models, so only the stored list names the model."""
    with Fleet(tmp_path_factory.mktemp("upgrade")) as fleet:
        dump = (release_folder / "redis.json").read_text()
        for row in json.loads(json.loads(dump)["keys"][KEYS.ranking]["value"])["endpoints"]:
            server = fleet.server(row["instance"])
            dump = dump.replace(row["instance"], server.url.removeprefix("http://"))
        stored_data.restore_dump(fleet.redis, dump)
        ranking = json.loads(fleet.redis.get(KEYS.ranking)) | {"published_at": time.time()}
        fleet.redis.set(KEYS.ranking, json.dumps(ranking))
        fleet.redis.zadd(policy_index_key("default"), {"llm": time.time() + ranking["valid_for"]})
        yield fleet


@pytest.fixture(scope="module")
def metrics_port():
    return free_port()


@pytest.fixture(scope="module")
def gateway(fleet, metrics_port):
    flags = [f"--redis-timeout-seconds={PATIENCE_SECONDS}", f"--metrics-listen=127.0.0.1:{metrics_port}"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lab_gateway, "CONFIG", unpack_previous_release() / "manifests/components/gateway/envoy.yaml")
        started = lab_gateway.Gateway(
            fleet.folder / "gateway", "--namespace=default", fleet.redis_server.url, change=be_patient, flags=flags
        )
    with started:
        eventually(lambda: chat(started, "warm up ").ok)
        yield started


def chat(gateway, system_prompt, question="hello"):
    messages = [{"role": "system", "content": system_prompt * 500}, {"role": "user", "content": question}]
    return post(gateway, model=MODEL, messages=messages)


def test_the_stored_model_list_is_served(gateway):
    assert [model["id"] for model in get(gateway, "/v1/models").json()["data"]] == [MODEL]


def test_requests_with_one_system_prompt_go_to_one_server(gateway):
    for user in range(6):
        servers = {chat(gateway, f"user {user} ", f"question {n}").json()["server"] for n in range(5)}
        assert len(servers) == 1


def test_requests_above_the_stored_limit_are_refused_and_added_to_the_stored_counters(fleet, gateway):
    fleet.gate.clear()
    with ThreadPoolExecutor(2 * LIMIT) as pool:
        try:
            replies = [pool.submit(chat, gateway, f"{n} ") for n in range(2 * LIMIT)]
            refused = [reply.result().status_code for reply in islice(as_completed(replies), LIMIT)]
        finally:
            fleet.gate.set()
    assert refused == [429] * LIMIT
    assert sum(reply.result().ok for reply in replies) == LIMIT
    eventually(lambda: int(fleet.redis.hget(KEYS.admission_counters, "admitted")) >= 60 + LIMIT)


@pytest.mark.usefixtures("gateway")
def test_the_released_metrics_are_still_exported(metrics_port):
    text = requests.get(f"http://127.0.0.1:{metrics_port}", timeout=PATIENCE_SECONDS).text
    exported = dict(re.findall(r"^# TYPE trimtab_gateway_(\w+) (\w+)$", text, re.MULTILINE))
    assert exported.items() >= METRICS.items()
