"""`trimtab serve` in front of real Ollama and llama.cpp."""

import json
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest
import requests
from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import jsonl

from lab.clients.key_roles import GATEWAY_REFUSALS, call, hung_picker, spellings
from lab.real_servers.gguf_servers import PROGRAMS, RealServers, create_ollama_model
from lab.serve import Serve
from trimtab_gateway.pool.models import parse_cards

pytestmark = pytest.mark.skipif(not PROGRAMS.is_dir(), reason="no Ollama and llama.cpp; run `make test-servers`")
CHAT = "/v1/chat/completions"


@pytest.fixture
def servers(tmp_path):
    with RealServers(tmp_path) as started:
        yield started


def serve(servers, kinds_by_url):
    gateway = servers.enter_context(Serve(servers.folder / "serve.log", *kinds_by_url, "--server-header"))
    lines = [f"{url} is up: {kind}," for url, kind in kinds_by_url.items()]
    eventually(lambda: all(line in gateway.output() for line in lines), describe=gateway.output)
    get(gateway.url, "/v1/models")  # waits for the servers' lists
    return gateway.url


def get(url, path):
    response = requests.get(url + path, timeout=PATIENCE_SECONDS)
    assert response.ok, response.text
    return response.json()


def post(url, path, text="Hello", **fields):
    prompt = {"messages": [{"role": "user", "content": text}]} if "chat" in path else {"prompt": text}
    limits = {"max_tokens": 3, "n_predict": 3, "options": {"num_predict": 3}}
    return requests.post(url + path, json=prompt | limits | fields, timeout=PATIENCE_SECONDS)


def server_of(url, path, text="Hello", **fields):
    response = post(url, path, text, **fields)
    assert response.ok, response.text
    return f"http://{response.headers['x-trimtab-server']}"


def names_at(url, path):
    return [model["name"] for model in get(url, path)["models"]]


def test_ollama_servers_with_different_libraries_act_as_one(servers):
    first = servers.start_ollama("gemma", "llama")
    second = servers.start_ollama("team/qwen")
    fresh = servers.start_ollama()
    url = serve(servers, dict.fromkeys((first, second, fresh), "ollama"))
    create_ollama_model(fresh, "phi")
    for model, server in {"phi": fresh, "llama": first, "llama:latest": first, "team/qwen": second}.items():
        assert {server_of(url, path, model=model) for path in ("/api/chat", "/api/generate", CHAT)} == {server}
        assert server_of(url, "/api/show", model=model) == server
    assert names_at(url, "/api/tags") == ["gemma:latest", "llama:latest", "phi:latest", "team/qwen:latest"]
    assert get(url, "/api/tags")["models"][2] == get(fresh, "/api/tags")["models"][0]
    lines = post(url, "/api/generate", model="llama").text.splitlines()
    assert [json.loads(line)["response"] for line in lines] == ["a", "a", "a", ""]
    assert post(url, "/api/chat", model="missing").status_code == 404
    assert server_of(url, "/services/gemma-latest/api/chat", model="gemma") == first


@pytest.mark.parametrize("kind", ["ollama", "llama-cpp-router"])
def test_each_model_stays_on_the_server_that_has_loaded_it(servers, kind):
    models = ("gemma", "llama")
    if kind == "ollama":
        urls = [servers.start_ollama(*models) for _ in models]
    else:
        (folder,) = {servers.write_model(model).parent for model in models}
        urls = [servers.start_llamacpp("--models-dir", str(folder), "--models-max", "1") for _ in models]
    loaded_on = dict(zip(models, urls, strict=True))
    for model, server in loaded_on.items():
        assert post(server, CHAT, model=model).ok
    url = serve(servers, dict.fromkeys(urls, kind))
    asked = ["llama", "llama", "gemma"] * 5
    assert [server_of(url, CHAT, model=model) for model in asked] == [loaded_on[model] for model in asked]
    if kind == "ollama":
        assert [names_at(url, "/api/ps") for _ in range(4)] == [["gemma:latest", "llama:latest"]] * 4


@pytest.mark.parametrize("kind", ["ollama", "llama-cpp"])
def test_a_cached_prompt_counts_the_same_input_tokens_in_each_api(servers, kind):
    if kind == "ollama":
        url = servers.start_ollama("tiny")
    else:
        url = servers.start_llamacpp("--model", str(servers.write_model("tiny")), "--alias", "tiny")
    log = servers.folder / "access.log"
    gateway = servers.enter_context(Serve(servers.folder / "serve.log", url, f"--access-log={log}"))
    eventually(lambda: "is up" in gateway.output())
    body = {"model": "tiny", "messages": [{"role": "user", "content": "ab " * 100}], "max_tokens": 2}
    for path, is_stream in ((CHAT, False), (CHAT, False), ("/v1/messages", False), ("/v1/messages", True)):
        assert requests.post(gateway.url + path, json={**body, "stream": is_stream}, timeout=PATIENCE_SECONDS).ok
    eventually(lambda: len(log.read_text().splitlines()) == 4)
    counts = [json.loads(line)["input_tokens"] for line in log.read_text().splitlines()]
    assert counts == [counts[0]] * 4
    assert counts[0] > 100


def test_llamacpp_servers_with_different_file_names_share_requests_and_keep_their_prompts(servers):
    urls = [servers.start_llamacpp("--model", str(servers.write_model(name))) for name in ("q4", "q8")]
    url = serve(servers, dict.fromkeys(urls, "llama-cpp"))
    with ThreadPoolExecutor(4) as threads:
        assert set(threads.map(lambda _: server_of(url, CHAT, model="gpt-4o"), range(30))) == set(urls)
        assert set(threads.map(lambda _: server_of(url, CHAT), range(30))) == set(urls)
    assert {server_of(url, CHAT, model="q8.gguf") for _ in range(8)} == {urls[1]}
    for user in "bcd":
        assert len({server_of(url, "/completion", user * (2100 + turn)) for turn in range(5)}) == 1


def test_no_completion_is_lost_when_one_of_three_llamacpp_servers_is_killed(servers):
    model = str(servers.write_model("tiny"))
    urls = [servers.start_llamacpp("--model", model) for _ in range(3)]
    url = serve(servers, dict.fromkeys(urls, "llama-cpp"))
    length = {"max_tokens": 400, "n_predict": 400, "ignore_eos": True}
    with ThreadPoolExecutor(24) as threads:
        calls = [threads.submit(post, url, CHAT, f"{number} Hello", **length) for number in range(60)]
        eventually(lambda: sum(slot["is_processing"] for slot in get(urls[0], "/slots")) > 1)
        servers.processes[urls[0]].kill()
    responses = [each.result() for each in calls]
    assert [each.text for each in responses if not each.ok] == []
    assert {each.json()["usage"]["completion_tokens"] for each in responses} == {400}
    assert any(each.headers["x-envoy-attempt-count"] == "2" for each in responses)


@pytest.mark.parametrize(("flags", "tokens"), [((), 2048), (("-np", "2"), 1024)], ids=["shared", "for each slot"])
def test_the_context_of_llamacpp_is_read_from_its_list_of_models(servers, flags, tokens):
    server = servers.start_llamacpp("--model", str(servers.write_model("tiny")), "--ctx-size", "2048", *flags)
    (card,) = parse_cards(get(server, "/v1/models")["data"]).values()
    assert card["meta"] == {"n_ctx": tokens}


def test_a_sleeping_llamacpp_is_woken_only_by_a_request_for_it(servers):
    model = str(servers.write_model("tiny"))
    llamacpp = servers.start_llamacpp("--model", model, "--metrics", "--sleep-idle-seconds", "1")
    ollama = servers.start_ollama("llama")
    (log,) = servers.folder.glob("llama-server-*/log")
    eventually(lambda: get(llamacpp, "/props")["is_sleeping"])
    url = serve(servers, {llamacpp: "llama-cpp", ollama: "ollama"})
    assert names_at(url, "/api/tags") == ["llama:latest"]
    assert get(url, "/api/version") == get(ollama, "/api/version")
    assert server_of(url, "/api/chat", model="llama") == ollama
    assert post(url, CHAT, model="missing").status_code == 404
    assert "exiting sleeping state" not in log.read_text()
    assert server_of(url, "/completion") == llamacpp
    eventually(lambda: "exiting sleeping state" in log.read_text())
    eventually(lambda: get(llamacpp, "/props")["is_sleeping"])


def test_openais_sdk_runs_and_cancels_batches_on_llamacpp(servers):
    url = servers.start_llamacpp("--model", str(servers.write_model("tiny")), "--alias", "tiny")
    flags = ["--jobs", "--jobs-operators=local", f"--state-dir={servers.folder}"]
    gateway = servers.enter_context(Serve(servers.folder / "serve.log", url, *flags))
    sdk = servers.enter_context(openai.OpenAI(base_url=f"{gateway.url}/v1", api_key="unused"))

    def create(count):
        message = {"role": "user", "content": "Hello"}
        bodies = [
            {"model": "tiny", "messages": [message], "max_tokens": 1 + n % 3, "ignore_eos": True} for n in range(count)
        ]
        file = sdk.files.create(file=("chats.jsonl", jsonl(bodies, CHAT)), purpose="batch")
        return sdk.batches.create(input_file_id=file.id, endpoint=CHAT, completion_window="24h").id

    small = create(30)
    output = eventually(lambda: sdk.batches.retrieve(small).output_file_id, describe=gateway.output)
    lines = map(json.loads, sdk.files.content(output).content.splitlines())
    tokens = {line["custom_id"]: line["response"]["body"]["usage"]["completion_tokens"] for line in lines}
    assert tokens == {f"line-{n}": 1 + n % 3 for n in range(30)}

    large = create(5000)
    eventually(lambda: sdk.batches.retrieve(large).request_counts.completed)
    sdk.batches.cancel(large)
    eventually(lambda: sdk.batches.retrieve(large).status == "cancelled")
    assert [(batch.id, batch.status) for batch in sdk.batches.list()] == [(large, "cancelled"), (small, "completed")]
    counts = sdk.batches.retrieve(large).request_counts
    assert counts.completed + counts.failed == 5000


APPLICATION, LIMITED = "sk-app-5be1c07a9d3f42e68b10", "sk-limited-5be1c07a9d3f42e68b10"
OLLAMA_COMMANDS = (
    *("POST /api/pull", "POST /api/push", "POST /api/create", "POST /api/copy", "DELETE /api/delete"),
    *(f"POST /api/blobs/sha256:{'0' * 64}", "POST /api/signout", "DELETE /api/user/keys/a"),
)
LLAMACPP_COMMANDS = ("POST /models/load", "POST /models/unload", "POST /props", "POST /slots/0", "POST /lora-adapters")


@pytest.mark.parametrize("kind", ["ollama", "llama-cpp-router"])
def test_an_applications_key_changes_no_server_and_a_limited_one_gets_no_other_model(servers, kind):
    if kind == "ollama":
        url, commands = servers.start_ollama("mine", "other"), OLLAMA_COMMANDS
    else:
        servers.write_model("mine")
        folder = servers.write_model("other").parent
        url, commands = servers.start_llamacpp("--models-dir", str(folder)), LLAMACPP_COMMANDS
    (servers.folder / "keys").write_text(f"version: 2\napp {APPLICATION}\nlimited {LIMITED} models=mine\n")
    gateway = servers.enter_context(Serve(servers.folder / "log", url, f"--api-keys-file={servers.folder / 'keys'}"))
    eventually(lambda: f"is up: {kind}," in gateway.output(), describe=gateway.output)

    def chat(key, fields):
        body = b'{%b, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2}' % fields
        return call(gateway, key, f"POST {CHAT}", body)

    def check_refusals():
        for method, path in map(str.split, commands):
            for target in spellings(path, kind):
                assert call(gateway, APPLICATION, f"{method} {target}", {"model": "other"}).code in GATEWAY_REFUSALS
        for fields in (b'"model": "other"', b'"model": "mine", "model": "other"', b'"model": "mine", "Model": "other"'):
            assert chat(LIMITED, fields).code in ("model_not_found", "picker_unavailable")
        assert call(gateway, LIMITED, "POST /api/show", {"name": "other"}).code
        assert chat(APPLICATION, b'"model": "other"').status == 200

    assert chat(LIMITED, b'"model": "mine"').status == 200
    for path in ("/v1/models", "/models", "/api/tags", "/api/ps"):
        assert b"other" not in call(gateway, LIMITED, f"GET {path}").body
    assert b"mine" in call(gateway, LIMITED, "GET /v1/models").body
    check_refusals()
    with hung_picker(gateway, LIMITED):
        check_refusals()
    assert len(get(url, "/v1/models")["data"]) == 2
