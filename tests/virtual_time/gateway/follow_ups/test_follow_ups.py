"""A follow-up reaches the server that has its state, and other traffic stays spread."""

import gzip
import json
import logging
from collections import Counter

import pytest
from support.gateway_pools import endpoint

from trimtab_gateway.engines.tasks import TASK_SECONDS
from trimtab_gateway.request.route_history import SEARCH_BURST, SEARCHES_WITHOUT_IDS

ID = "0b5d1c7e-53a2-4f0e-9c41-7d2e8a6b3f10"
OTHER_ID = "9f8e7d6c5b4a39281706f5e4d3c2b1a0"
ALL = {1, 2, 3}
JSON = {"content-type": "application/json"}
VIEW = "GET /view?filename=ComfyUI_00001_.png"
HISTORY = {"images": [{"filename": "ComfyUI_00001_.png"}]}


def servers_of(envoy, line, body=None, **headers):
    """Return the servers that get a request which is sent many times at once."""
    exchanges = [envoy.start(line, body, **headers) for _ in range(30)]
    return {exchange.end().server for exchange in exchanges}


def set_down(service, number):
    service.pool.health.record_probe(service.pool.members.by_endpoint[endpoint(number)], "Connection refused")


def key_of(tenant):
    return {"x_trimtab_tenant": tenant, "x_trimtab_access": "application"}


@pytest.mark.parametrize(
    "response",
    [
        pytest.param({"body": {"task": {"id": ID}}}, id="nested JSON"),
        pytest.param({"body": {"url": f"http://host/files/{ID}.png"}}, id="a link"),
        pytest.param({"status": 303, "headers": {"location": f"/tasks/{ID}"}}, id="Location"),
        pytest.param({"headers": JSON, "chunks": [b'{"id": "0b5d', ID[4:].encode() + b'"}']}, id="chunks"),
        pytest.param(
            {"headers": JSON | {"content-encoding": "gzip"}, "chunks": [gzip.compress(json.dumps([ID]).encode())]},
            id="gzip",
        ),
    ],
)
@pytest.mark.parametrize(
    ("line", "body"),
    [(f"GET /tasks/{ID}", None), (f"PUT /a/cancel?task={ID}", None), ("POST /upscale", {"source": ID})],
    ids=["path", "query", "body"],
)
def test_an_issued_id_binds_on_any_server(envoy, response, line, body):
    envoy.add()
    holder = envoy.start("POST /submit", {}).respond(**response).end().server
    assert servers_of(envoy, line, body) == {holder}


@pytest.mark.parametrize(
    ("line", "body"), [("POST /tts", {"voice": ID}), ("GET /voices", None)], ids=["echoed", "listed"]
)
def test_an_id_that_a_server_has_not_created_binds_only_reads(envoy, line, body):
    envoy.add()
    holder = envoy.call(line, body, {"voice": ID}).server
    assert servers_of(envoy, "POST /tts", {"voice": ID}) == ALL
    assert servers_of(envoy, f"GET /status/{ID}") == {holder}


def test_an_id_that_two_servers_issue_binds_nothing(envoy):
    envoy.add()
    for exchange in [envoy.start("POST /predict", {}) for _ in range(2)]:
        exchange.respond({"revision": ID}).end()
    assert servers_of(envoy, "POST /predict", {"revision": ID}) == ALL


def test_without_a_profile_a_lost_holder_means_ordinary_balancing(envoy):
    service = envoy.add()
    holder = envoy.call("POST /submit", {}, {"id": ID}).server
    set_down(service, holder)
    assert servers_of(envoy, f"GET /tasks/{ID}") == ALL - {holder}


def test_the_option_turns_off_the_rule_for_unknown_servers(play):
    envoy = play(follows_ids=False)
    envoy.add()
    assert not envoy.call("POST /submit", {}, {"id": ID}).was_response_read
    assert servers_of(envoy, f"GET /tasks/{ID}") == ALL


def test_a_service_that_has_shown_state_is_logged_once_and_stays_with_the_picker(play, caplog):
    caplog.set_level(logging.INFO)
    envoy = play(publish_direct_routes=lambda _: None)
    service = envoy.add(balancer="envoy")
    envoy.call("POST /submit", {}, {"id": ID})
    envoy.picker.bypass.update()
    assert service.is_bypassed
    servers_of(envoy, f"GET /tasks/{ID}")
    envoy.picker.bypass.update()
    assert (service.is_bypassed, caplog.text.count("--no-id-affinity")) == (False, 1)


def test_a_route_is_searched_within_a_budget_until_one_of_its_ids_returns(envoy):
    service = envoy.add()
    envoy.call("POST /submit", {}, {"id": ID})
    history = service.pool.routes.histories.named("POST /submit")
    for _ in range(int(SEARCH_BURST)):
        history.take_search(envoy.clock.monotonic())
        history.model_sampler.take_read(envoy.clock.monotonic(), swaps_models=False)
    skipped = envoy.call("POST /submit", {}, {"id": OTHER_ID})
    assert (skipped.was_request_read, skipped.was_response_read) == (False, False)
    envoy.call(f"GET /tasks/{ID}")
    assert envoy.call("POST /submit", {}, {"id": OTHER_ID}).was_response_read


@pytest.mark.parametrize(("profile", "path"), [("http", "/tasks"), ("sglang-diffusion", "/v1/videos")])
def test_an_id_selects_its_service(play, profile, path):
    envoy = play(routes_by_model=True)
    envoy.add("vllm", [4], "a-chat", llm=True)
    envoy.add(profile)
    holder = envoy.call(f"POST /services/app{path}", {}, {"id": ID}).server
    assert servers_of(envoy, f"GET {path}/{ID}") == {holder}


@pytest.mark.parametrize(
    ("profile", "submission", "answer", "line", "body"),
    [
        pytest.param("sglang", "/v1/videos", {"id": "v-1"}, "GET /v1/videos/v-1/content", None, id="a video"),
        pytest.param("sglang", "/v1/videos", {"id": "v-1"}, "DELETE /v1/%76ideos/v%2D1", None, id="encoded"),
        pytest.param(
            "vllm",
            "/v1/responses",
            {"id": "resp_1"},
            "POST /v1/responses",
            {"previous_response_id": "resp_1"},
            id="a response",
        ),
        pytest.param("comfyui", "/prompt", {"prompt_id": ID}, f"GET /api/history/{ID}", None, id="a prompt"),
        pytest.param("cog", "/predictions", {"id": "p"}, "POST /predictions/p/cancel", None, id="a prediction"),
    ],
)
def test_an_id_that_a_profile_names_belongs_to_its_tenant(envoy, profile, submission, answer, line, body):
    envoy.add(profile, llm=profile == "vllm", prefix_aware=profile == "vllm")
    holder = envoy.call(f"POST {submission}", {"input": "a"}, answer, **key_of("a")).server
    assert envoy.call(line, body, **key_of("b")).error == "not_found"
    assert servers_of(envoy, line, body, **key_of("a")) == {holder}
    assert envoy.call(line, body, x_trimtab_tenant="an administrator").server == holder


def test_an_id_with_two_holders_is_refused(envoy):
    envoy.add("sglang-diffusion")
    for exchange in [envoy.start("POST /v1/videos", {}) for _ in range(2)]:
        exchange.respond({"id": "video-1"}).end()
    assert envoy.call("GET /v1/videos/video-1").error == "ambiguous_state"


def test_cookies_spread_new_clients_evenly_and_keep_each_on_its_server(envoy):
    envoy.add("gradio")
    clients = [envoy.call("GET /config") for _ in range(6)]
    assert Counter(client.server for client in clients) == {1: 2, 2: 2, 3: 2}
    for client in clients:
        assert servers_of(envoy, "POST /gradio_api/upload", cookie=f"a=b; {client.cookie}") == {client.server}


def test_a_client_whose_server_is_lost_gets_a_new_session(envoy):
    service = envoy.add("gradio")
    first = envoy.call("GET /")
    set_down(service, first.server)
    second = envoy.call("GET /", cookie=first.cookie)
    assert servers_of(envoy, "GET /config", cookie=second.cookie) == {second.server} != {first.server}


@pytest.mark.parametrize(
    ("profile", "path"), [("http", "/a"), ("gradio", "/own"), ("automatic1111", "/sdapi/v1/txt2img")]
)
def test_a_stateless_route_gets_no_cookie(envoy, profile, path):
    envoy.add(profile)
    assert envoy.call(f"POST {path}", {}).cookie == ""


def test_a_gradio_client_without_cookies_is_followed_by_its_files_and_ids(envoy):
    envoy.add("gradio")
    upload, output = (f"/cache/{letter * 64}/voice.wav" for letter in "ab")
    holder = envoy.call("POST /gradio_api/upload", None, [upload]).server
    assert servers_of(envoy, "POST /gradio_api/upload") == {holder}
    assert servers_of(envoy, "POST /gradio_api/call/speak", {"data": [{"path": upload}]}) == {holder}
    holder = envoy.call("POST /gradio_api/call/speak", {}, {"event_id": ID}).server
    chunks = [output[:30].encode(), output[30:].encode()]
    envoy.start(f"GET /gradio_api/call/speak/{ID}").respond(
        headers={"content-type": "text/event-stream"}, chunks=chunks
    )
    assert servers_of(envoy, f"GET /gradio_api/file={output}") == {holder}


def test_colliding_names_keep_each_address_to_one_server(envoy, caplog):
    envoy.add("comfyui")
    used = set()
    for number in range(12):
        client = {"x_forwarded_for": f"127.1.0.{number}"}
        servers = servers_of(envoy, "POST /prompt", {}, **client) | {envoy.call(VIEW, **client).server}
        assert len(servers) == 1
        used |= servers
    assert (used, caplog.text.count("X-Session-Id")) == (ALL, 1)


def test_sessions_use_all_servers_and_never_yield_to_load(envoy):
    envoy.add("comfyui")
    holders = {name: envoy.call("POST /prompt", {}, x_session_id=name).server for name in "abc"}
    assert set(holders.values()) == ALL
    for name, holder in holders.items():
        assert servers_of(envoy, "POST /prompt", {}, x_session_id=name) == {holder}


def test_a_socket_without_the_header_meets_its_prompt(envoy):
    envoy.add("comfyui")
    envoy.call("POST /prompt", {})
    for name in "abc":
        holder = envoy.call("POST /prompt", {"client_id": name}, x_session_id=name).server
        assert envoy.call(f"GET /ws?clientId={name}").server == holder


def test_a_colliding_file_outside_its_session_is_never_guessed(envoy):
    envoy.add("comfyui")
    first = envoy.call("POST /prompt", {}, {"prompt_id": ID}, x_session_id="a")
    envoy.call("POST /prompt", {}, {"prompt_id": OTHER_ID}, x_session_id="b")
    assert envoy.call(VIEW).error == "ambiguous_state"
    envoy.call(f"GET /history/{ID}", None, HISTORY)
    assert envoy.call(VIEW).server == first.server
    envoy.call(f"GET /history/{OTHER_ID}", None, HISTORY)
    assert envoy.call(VIEW).error == "ambiguous_state"


@pytest.mark.parametrize("code", ["state_lost", "state_unavailable"])
def test_a_lost_holder_ends_follow_ups_at_once_and_new_work_goes_on(envoy, code):
    service = envoy.add("comfyui")
    holder = envoy.call("POST /prompt", {}, {"prompt_id": ID}).server
    envoy.call(f"GET /history/{ID}", None, HISTORY)
    if code == "state_lost":
        envoy.set_servers(service, "comfyui", sorted(ALL - {holder}))
        assert envoy.call(f"GET /history/{ID}").server == envoy.call(VIEW).server == holder
        service.pool.members.forget(service.pool.members.draining[endpoint(holder)])
    else:
        set_down(service, holder)
    assert envoy.call("POST /prompt", {}).server in ALL - {holder}
    assert (envoy.call(f"GET /history/{ID}").error, envoy.call(VIEW).error) == (code, code)


def test_a_file_from_a_server_that_envoy_has_chosen_is_withheld(envoy):
    envoy.add("comfyui")
    holder = envoy.call("POST /prompt", {}).server
    assert envoy.start(VIEW).respond(served_by=holder % 3 + 1).error == "state_unavailable"
    assert {tuple(pools) for pools in envoy.directory.pools().values()} == {("state:models/app",)}


def test_an_ejected_server_keeps_its_sessions(envoy):
    service = envoy.add("gradio")
    client = envoy.call("GET /config")
    envoy.set_servers(service, "gradio", dict.fromkeys(ALL, 1.0) | {client.server: 0.0})
    assert envoy.call("GET /config", cookie=client.cookie).server == client.server
    assert len(envoy.directory.pools()) == 3


def test_a_task_counts_as_load_while_it_is_polled(envoy):
    envoy.add()
    busy = envoy.start("POST /submit", {}).respond({"id": ID}, 202).end().server
    for _ in range(30):
        envoy.call(f"GET /tasks/{ID}", seconds=1.0)
        assert envoy.call("POST /predict", {}).server != busy
    envoy.clock.advance(2 * TASK_SECONDS)
    assert {envoy.start("POST /predict", {}).server for _ in range(3)} == ALL


@pytest.mark.parametrize(("answer", "searched"), [({}, 1 + SEARCHES_WITHOUT_IDS), ({"id": ID}, 30)], ids=["no", "yes"])
def test_a_route_gets_the_whole_budget_only_if_its_responses_have_ids(envoy, answer, searched):
    envoy.add()
    assert sum(envoy.call("POST /predict", {}, answer).was_response_read for _ in range(30)) == searched
