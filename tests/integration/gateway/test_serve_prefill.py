"""Prefill/decode disaggregation through a real Envoy, with servers that record what they get."""

import json
import secrets
import threading
from contextlib import suppress
from types import SimpleNamespace

import pytest
import requests
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from integration.gateway.model_fleet import Fleet, Handler, get, post
from integration.gateway.test_serve import serve_llms
from support.eventually import PATIENCE_SECONDS, eventually

from lab.serve import Serve
from trimtab.contract import GatewaySettings, Keys

TRANSFER = "kv_transfer_params"
HEADER = "x-prefiller-host-port"
BLOCKS = {"do_remote_prefill": True, "remote_block_ids": [[1, 2**63]], "remote_host": 'a"},'}
EDITED = (
    "stream",
    "stream_options",
    "min_tokens",
    "max_tokens",
    "max_completion_tokens",
    "max_output_tokens",
    TRANSFER,
)


class Recording(Handler):
    def do_POST(self):  # noqa: N802 - the name is that of http.server
        server = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        server.calls.append(SimpleNamespace(body=body, headers=self.headers, path=self.path))
        server.gate.wait(PATIENCE_SECONDS)
        with suppress(OSError):
            self.reply(server.status, {"choices": [{TRANSFER: {}}], TRANSFER: server.blocks})


def add_server(fleet, name):
    server = fleet.server(name, ["m"], Recording)
    vars(server).update(calls=[], gate=threading.Event(), blocks=BLOCKS)
    server.gate.set()
    fleet.callback(server.gate.set)
    return server


def start(fleet, *flags, prefill_count=1):
    fleet.prefills = [add_server(fleet, "prefill") for _ in range(prefill_count)]
    fleet.decode = add_server(fleet, "decode")
    fleet.front = serve_llms(
        fleet, "--prefill", *fleet.prefills, "--decode", fleet.decode, *flags, count=prefill_count + 1
    )
    fleet.metrics_ports[fleet.front] = f"{fleet.front.port}/metrics"
    eventually(lambda: ask(fleet).ok and outcomes(fleet, "remote") + outcomes(fleet, "sidecar"))
    forget_calls(fleet)


def forget_calls(fleet):
    for server in (fleet.decode, *fleet.prefills):
        server.calls.clear()


def ask(fleet, path="/v1/completions", headers=None, **body):
    return post(fleet.front, path, headers, **{"model": "m", "prompt": secrets.token_hex(5000), **body})


def send(fleet, body):
    headers = {"content-type": "application/json"}
    return requests.post(f"{fleet.front.url}/v1/completions", body, headers=headers, timeout=PATIENCE_SECONDS)


def outcomes(fleet, outcome):
    return fleet.metric(fleet.front, "prefills_total", f'"{outcome}"')


def prefill_calls(fleet):
    return [call for server in fleet.prefills for call in server.calls]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("prefill")) as made:
        start(made, f"--access-log={made.folder}/log", prefill_count=2)
        yield made


@pytest.fixture
def fleet(running):
    forget_calls(running)
    return running


@pytest.fixture
def fresh(tmp_path):
    with Fleet(tmp_path) as made:
        yield made


TEXTS = st.text('"\\{}[],: \nu0é😀', max_size=8) | st.sampled_from(EDITED)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=8,
)
OTHER_MEMBERS = st.dictionaries(st.text('"\\{},: xé', max_size=4) | st.sampled_from(["tools", TRANSFER]), VALUES)
LIMITS = st.dictionaries(st.sampled_from(EDITED[2:6]), st.integers(1, 99))
STREAMS = st.sampled_from([{}, {"stream": False}, {"stream": True, "stream_options": {"include_usage": True}}])


@seed(1)
@settings(max_examples=120, deadline=None)
@given(OTHER_MEMBERS, LIMITS, STREAMS, st.sampled_from([None, 0, "\t"]), st.booleans(), st.randoms())
def test_only_the_specified_top_level_members_change(running, others, limits, stream, indent, escapes, random):
    members = list({**others, **limits, **stream, "model": "m", "prompt": secrets.token_hex(2000)}.items())
    random.shuffle(members)
    document = dict(members)
    text = json.dumps(document, indent=indent, ensure_ascii=escapes)
    forget_calls(running)
    assert send(running, (text.replace("_", "\\u005F") if escapes else text).encode()).ok
    (prefill,) = prefill_calls(running)
    kept = {name: value for name, value in members if name not in EDITED}
    assert json.loads(prefill.body) == {**kept, "max_tokens": 1, TRANSFER: {"do_remote_decode": True}}
    assert [json.loads(call.body) for call in running.decode.calls] == [{**document, TRANSFER: BLOCKS}]


@pytest.mark.parametrize(
    "body",
    [
        pytest.param({"prompt": "short"}, id="short"),
        pytest.param({"prompt": ["a" * 5000, "b"]}, id="several prompts"),
        pytest.param({"prompt": "a" * (5 << 20)}, id="oversized"),
        pytest.param({"path": "/invocations"}, id="another route"),
        {"path": "/v1/messages", "max_tokens": 1024, "thinking": {"budget_tokens": 1024}},
        {"n": 2},
        {"echo": True},
        {"prompt_logprobs": 0},
        {"use_beam_search": True},
        {"background": True},
        {"max_tokens": "many"},
        {"stream_options": {"include_usage": True}},
    ],
    ids=str,
)
def test_a_request_that_is_not_split_loses_the_clients_header_and_parameters(fleet, body):
    assert ask(fleet, headers={HEADER: "127.0.0.1:1"}, **body, **{TRANSFER: BLOCKS}).ok
    (call,) = fleet.decode.calls
    assert (TRANSFER in json.loads(call.body), call.headers[HEADER], prefill_calls(fleet)) == (False, None, [])


@pytest.mark.parametrize("end", ['"', "", '"}}', '",}'], ids=["open object", "open string", "extra brace", "comma"])
def test_a_malformed_body_is_forwarded_as_it_is(fleet, end):
    body = f'{{"model": "m", "prompt": "\\u0041{secrets.token_hex(5000)}{end}'.encode()
    send(fleet, body)
    assert ([call.body for call in fleet.decode.calls], prefill_calls(fleet)) == ([body], [])


@pytest.mark.parametrize(
    ("members", "encoding"), [({TRANSFER: BLOCKS}, "utf-16"), ({"vllm_xargs": {TRANSFER: "x"}}, "utf-8")]
)
def test_parameters_that_cannot_be_removed_are_refused(fleet, members, encoding):
    answer = send(fleet, json.dumps({"model": "m", "prompt": "a", **members}).encode(encoding))
    assert (answer.status_code, answer.json()["error"]["code"], fleet.decode.calls) == (400, "reserved_parameter", [])


def test_a_conversation_keeps_its_prefill_server_and_skips_it_for_a_short_turn(fresh):
    start(fresh, prefill_count=2)  # a used gateway may have learned from real time that one server is slower
    prompt = ""
    for size in (50_000, 9000, 9000, 9000, 100, 0):
        prompt += secrets.token_hex(size)
        assert ask(fresh, prompt=prompt).ok
    assert sorted(len(server.calls) for server in fresh.prefills) == [0, 4]


def test_the_prefill_gets_the_clients_key_and_the_log_names_both_servers(fleet):
    response = ask(fleet, "/v1/responses", {"authorization": "Bearer k"})
    (server,) = (server for server in fleet.prefills if server.calls)
    assert server.calls[0].headers["authorization"] == "Bearer k"
    assert json.loads(server.calls[0].body)["max_output_tokens"] == 1
    log = fleet.folder / "log"
    (text,) = eventually(lambda: [t for t in log.read_text().split("\n")[:-1] if response.headers["x-request-id"] in t])
    line = json.loads(text)
    assert (line["prefill_server"], line["prefill_status"], line["server"]) == (server.url, 200, fleet.decode.url)


def test_a_cache_reset_reaches_both_roles(fleet):
    assert post(fleet.front, "/reset_prefix_cache").ok
    assert (len(prefill_calls(fleet)), len(fleet.decode.calls)) == (2, 1)


def test_each_role_gets_its_own_key(fresh):
    keys = fresh.folder / "keys"
    keys.write_text("* sk-any\n")
    start(fresh, f"--server-keys-file={keys}")
    keys.write_text(f"{fresh.prefills[0].url} sk-prefill\n")
    eventually(lambda: ask(fresh).ok and prefill_calls(fresh)[-1].headers["authorization"] == "Bearer sk-prefill")
    assert fresh.decode.calls[-1].headers["authorization"] is None


def test_a_failed_prefill_costs_no_request_and_is_counted(fresh):
    start(fresh)
    (prefill,) = fresh.prefills
    failed = outcomes(fresh, "failed")
    prefill.blocks = None
    assert ask(fresh).ok
    prefill.status = 500
    assert ask(fresh).ok
    eventually(lambda: outcomes(fresh, "failed") == failed + 2)
    unavailable = outcomes(fresh, "unavailable")
    prefill.health_status = 503
    prefill.shutdown()
    prefill.server_close()
    statuses = set()
    eventually(lambda: statuses.add(ask(fresh).status_code) or outcomes(fresh, "unavailable") > unavailable)
    assert statuses == {200}
    assert not any(TRANSFER.encode() in call.body for call in fresh.decode.calls)


def test_a_decode_policy_brings_its_prefill_service_and_names_it_to_the_sidecar(fresh):
    prefill, decode = add_server(fresh, "prefill"), add_server(fresh, "decode")
    fresh.publish("p", [prefill], llm=True, prefix_aware=True)
    fresh.publish(
        "d", [decode], settings=GatewaySettings(llm=True, prefix_aware=True, prefill="p", prefill_sidecar=True)
    )
    for target in ("models/d", "--namespace=models"):
        fresh.front = fresh.gateway(target)
        eventually(lambda: ask(fresh).ok and decode.calls[-1].headers[HEADER])
        assert ask(fresh, headers={HEADER: "127.0.0.1:1"}).ok
        assert decode.calls[-1].headers.get_all(HEADER) == [prefill.url.removeprefix("http://")]
        assert ask(fresh, **{TRANSFER: BLOCKS}).json()["error"]["code"] == "reserved_parameter"
        assert all(ask(fresh, prompt=str(number)).ok for number in range(10))
    assert get(fresh.front, "/services/p/v1/models").status_code == 404
    assert prefill.calls == []
    eventually(lambda: all(fresh.redis.hget(Keys(f"models/{name}").admission_counters, "admitted") for name in "pd"))


@pytest.mark.parametrize(("flags", "warnings"), [((), 1), (("--prefill-sidecar",), 0)], ids=["alone", "with a sidecar"])
def test_sglang_as_a_decode_server_gets_a_warning(tmp_path, flags, warnings):
    class Sglang(Handler):
        def reply(self, status, document):
            cards = [{**card, "owned_by": "sglang"} for card in document.get("data", ())]
            super().reply(status, {"data": cards} if cards else document)

    with Fleet(tmp_path) as own:
        roles = [f"--{role}={own.server(role, ['m'], Sglang).url}" for role in ("prefill", "decode")]
        gateway = own.enter_context(Serve(tmp_path / "log", *roles, *flags))
        eventually(lambda: gateway.output().count("is up") == 2 and post(gateway, model="m").ok)
        eventually(lambda: gateway.output().count("can split requests only for vLLM") == warnings)
