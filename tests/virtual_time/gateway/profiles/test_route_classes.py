"""What each class of route means for a key's role, for slots, and for the servers' load and speed."""

import math

import pytest

from trimtab.contract import Admission

ID = "0b5d1c7e-53a2-4f0e-9c41-7d2e8a6b3f10"
APPLICATION = {"x_trimtab_access": "application"}
ROLES = {
    "admin": {},
    "application": APPLICATION,
    "metrics": {"x_trimtab_access": "application,metrics"},
    "high-priority": {"x_trimtab_access": "application,high-priority"},
    "its models": APPLICATION | {"x_trimtab_models": "m,app"},
    "other models": APPLICATION | {"x_trimtab_models": "other"},
}
ROUTES = [
    ("vllm", "POST /v1/audio/speech", "inference"),
    ("vllm", "POST /v1/systemone", "inference"),
    ("openai", "POST /v1/responses/compact", "inference"),
    ("vllm", "GET /v1/audio/voices", "cheap"),
    ("vllm", "GET /tokenizer_info", "cheap"),
    ("vllm", "GET /v1/videos", "listing"),
    ("vllm", "POST /v1/omni/sleep", "command"),
    ("vllm", "POST /new", "unlisted"),
    ("vllm", "GET /debug/info", "unlisted"),
    ("openai", "POST /api/embed", "inference"),
    ("openai", "POST /new", "unlisted"),
    ("sglang-diffusion", "POST /v1/meshes", "inference"),
    ("sglang-diffusion", "GET /v1/images/a/content", "cheap"),
    ("sglang-diffusion", "POST /v1/set_lora", "command"),
    ("sglang-diffusion", "POST /new", "unlisted"),
    ("kserve", "POST /v2/models/m/versions/1/infer", "inference"),
    ("kserve", "GET /v2/models/m/ready", "cheap"),
    ("kserve", "POST /v2/repository/models/m/unload", "command"),
    ("kserve", "POST /inference.model_repository.ModelRepositoryService/RepositoryModelUnload", "command"),
    ("gradio", "POST /gradio_api/queue/join", "inference"),
    ("gradio", "GET /gradio_api/heartbeat/a", "cheap"),
    ("gradio", "POST /gradio_api/upload", "cheap"),
    ("gradio", "POST /gradio_api/vibe-edit", "command"),
    ("comfyui", "POST /prompt", "inference"),
    ("comfyui", "GET /ws", "cheap"),
    ("comfyui", "GET /history", "listing"),
    ("comfyui", "GET //api/./%68istory/;a", "listing"),
    ("comfyui", "POST /api/interrupt", "command"),
    ("comfyui", "GET /api/manager/reboot", "command"),
    ("cog", "PUT /predictions/a", "inference"),
    ("cog", "POST /predictions/a/cancel", "cheap"),
    ("cog", "POST /shutdown", "command"),
    ("automatic1111", "POST /sdapi/v1/txt2img", "inference"),
    ("automatic1111", "GET /sdapi/v1/progress", "cheap"),
    ("automatic1111", "POST /sdapi/v1/options", "command"),
    ("http", "POST /interrupt", "inference"),
    ("http", "GET /tts?text=a&voice=en-US-AvaMultilingualNeural", "inference"),
    ("http", "POST /inference.GRPCInferenceService/ModelStreamInfer", "inference"),
    ("http", "POST /inference.GRPCInferenceService/ServerReady", "cheap"),
    ("http", f"GET /ws?client={ID}", "cheap"),
    ("http", "GET /api/healthz", "cheap"),
]


def send(envoy, line, **headers):
    if line.startswith("GET /ws"):
        headers["upgrade"] = "websocket"
    return envoy.start(line, None if line.startswith("GET") else {}, **headers)


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize(("profile", "line", "route_class"), ROUTES)
def test_a_role_reaches_only_its_classes(envoy, role, profile, line, route_class):
    service = envoy.add(profile, [1], llm=profile in ("vllm", "openai"))
    service.discovery.refreshed_at = envoy.clock.monotonic()
    is_allowed = role == "admin" or (role != "other models" and route_class in ("inference", "cheap"))
    exchange = send(envoy, line, **ROLES[role])
    assert (exchange.server == 1, exchange.error is None) == (is_allowed, is_allowed)


@pytest.mark.parametrize(("profile", "line", "route_class"), [row for row in ROUTES if row[2] != "unlisted"])
def test_only_inference_waits_for_a_slot(envoy, profile, line, route_class):
    service = envoy.add(profile, [1], admission=Admission(slots=1))
    send(envoy, line, x_session_id="new")
    assert len(service.hold_queue) == (route_class == "inference")


@pytest.mark.parametrize(
    ("profile", "line", "error"),
    [
        ("kserve", "POST /v2/repository/models/m/load", "fleet_command"),
        ("sglang-diffusion", "POST /v1/set_lora", "fleet_command"),
        ("vllm", "POST /v1/omni/sleep", "fleet_command"),
        ("llama-cpp-router", "POST /models/unload", "fleet_command"),
        ("http", "POST /pause", None),
    ],
)
def test_a_command_for_all_servers_never_reaches_only_one(envoy, profile, line, error):
    envoy.add(profile)
    assert send(envoy, line).error == error


@pytest.mark.parametrize("routes_by_model", [False, True], ids=["one service", "several"])
def test_a_model_in_the_path_selects_its_server_and_limits_a_key(play, routes_by_model):
    envoy = play(routes_by_model=routes_by_model)
    service = envoy.add("kserve")
    if routes_by_model:
        envoy.add("http", [4], "another")
    for name, state in zip(service.pool.members.by_endpoint, ("UNAVAILABLE", "READY", "LOADING"), strict=True):
        service.pool.models.record_native_list(name, {"ocr": {"state": state}, "faces": {"state": "READY"}})
    limited = APPLICATION | {"x_trimtab_models": "ocr"}
    assert {envoy.start("POST /v2/models/ocr/infer", {}, **limited).server for _ in range(9)} == {2}
    assert envoy.call("POST /v2/models/faces/infer", {"model": "ocr"}, **limited).error == "model_not_found"


@pytest.mark.parametrize(
    ("other", "seconds", "is_load"),
    [
        pytest.param("POST /draw", 0.01, False, id="a poll"),
        pytest.param("GET /tts", 0.01, False, id="a poll beside a model behind GET"),
        pytest.param("POST /draw", 1.0, True, id="a slow route"),
        pytest.param("GET /health", 0.01, True, id="a fast model behind GET"),
    ],
)
def test_an_unknown_get_is_work_unless_it_is_quick_beside_other_work(envoy, other, seconds, is_load):
    service = envoy.add()
    envoy.call(other, seconds=2.0)
    envoy.call("GET /items/1", seconds=seconds)
    envoy.start("GET /items/2").respond(chunks=[b"a"])
    assert service.pool.state.own_in_flight == is_load


def test_quick_posts_do_not_hide_the_speed_of_the_model(envoy):
    predictions = envoy.add(servers=[1]).pool.engines[0].state.predictions
    for _ in range(20):
        envoy.call("POST /draw", {}, seconds=2.0)
        envoy.call("POST /progress", {}, seconds=0.01)
    assert math.exp(min(predictions.recent_log_seconds(now=0.0))) == pytest.approx(2.0)


def test_a_task_keeps_its_slot_on_a_server_that_refuses_work_beside_it(envoy):
    service = envoy.add("cog", [1], admission=Admission(slots=1))
    queue = service.hold_queue

    def run_round():
        claims = queue.start_round()
        queue.settle(claims, queue.grant_locally(claims), envoy.clock.monotonic())

    first, second = (send(envoy, "POST /predictions") for _ in range(2))
    run_round()
    first.respond({"id": "a"}, 202).end()
    run_round()
    assert second.server is None
    envoy.clock.advance(0.5)
    service.pool.engines[0].state.tasks.record_report(0, envoy.clock.monotonic())
    run_round()
    assert second.server == 1


def test_no_job_goes_to_a_server_that_is_not_ready(play):
    envoy = play(jobs=object())
    service = envoy.add("kserve", [1])
    service.pool.health.record_probe(service.pool.servers[0], "not ready")
    envoy.call("GET /v2/health/live")
    job = send(envoy, "POST /v2/models/m/infer", x_trimtab_job="run")
    service.hold_queue.start_round()
    assert job.error == "no_server"
