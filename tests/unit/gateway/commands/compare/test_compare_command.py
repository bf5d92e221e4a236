"""How `trimtab compare` sizes its load and treats dead servers. A mock server stands in for its gateway."""

import asyncio
import json
from contextlib import ExitStack
from unittest.mock import create_autospec

import pytest
from support.refusing import refusing_socket

from lab.mocks.mock_server import MockServer, Reply
from trimtab_common.errors import TrimtabError
from trimtab_controller.cli import main
from trimtab_gateway.commands.compare import command
from trimtab_gateway.commands.compare.player import Request, open_session
from trimtab_gateway.commands.compare.servers import Server
from trimtab_gateway.pool.upstream import Upstreams

VLLM = {"id": "m", "max_model_len": 3000}
LLAMA_CPP = {"id": "m", "meta": {"n_ctx": 3000}}


def listing(*cards):
    return lambda _: Reply(json.dumps({"data": cards}).encode())


healthy = listing(VLLM)


@pytest.fixture
def compare(monkeypatch, capsys):
    """Return a function that plays one pair of rounds for each workload."""

    def run(servers, *flags, gateway=healthy, code=0):
        with ExitStack() as stack:
            *urls, gateway_url = (stack.enter_context(MockServer(each)).url for each in (*servers, gateway))
            stand_in = create_autospec(command.PrivateGateway)
            stand_in.return_value.wait_for_url.return_value = gateway_url
            monkeypatch.setattr(command, "PrivateGateway", stand_in)
            assert main(["compare", *urls, *flags]) == code
        return capsys.readouterr()

    play = command.Comparison.run
    monkeypatch.setattr(command.Comparison, "run", lambda self, warm_up, _: play(self, warm_up, 0))
    monkeypatch.setattr(command, "_cancel_on_signals", lambda: None)
    return run


@pytest.mark.slow(except_for=["adapter", "one shared context"])
@pytest.mark.parametrize(
    ("servers", "concurrency", "tokens"),
    [
        pytest.param([healthy] * 2, 8, 3000, id="vLLM"),
        pytest.param([listing(VLLM | {"id": "base"}, {"id": "m", "parent": "base"})] * 2, 8, 3000, id="adapter"),
        pytest.param([healthy, listing(LLAMA_CPP)], 4, 750, id="one shared context"),
    ],
)
def test_the_load_follows_the_servers_context_and_is_reported(compare, servers, concurrency, tokens):
    report = json.loads(compare(servers, "--model=m", "-ojson").out)
    expected = {"models": ["m"], "concurrency": concurrency, "max_request_tokens": tokens, "answer_tokens": 20}
    assert {name: report[name] for name in expected} == expected


def test_the_report_of_a_file_names_its_models(compare, tmp_path):
    (tmp_path / "file").write_text('{"url": "/a", "body": {"model": "e"}}\n{"url": "/a", "body": {}}\n' * 20)
    report = json.loads(compare([healthy] * 2, f"--requests={tmp_path}/file", "-ojson").out)
    assert (report["models"], report["answer_tokens"]) == (["e"], None)


def test_the_table_states_the_length_of_the_answers(compare):
    assert "answers of about 128 tokens" in compare([healthy] * 2, "--concurrency=1", "--answer-tokens=128").out


def test_a_refused_chat_suggests_a_missing_template(compare):
    assert "chat template" in compare([lambda _: Reply(status=400)] * 2, "--model=m", code=1).err


@pytest.mark.parametrize("reply", [None, Reply(status=502)], ids=["direct", "behind a proxy"])
def test_a_server_that_dies_in_the_gateways_round_ends_the_run_without_that_pair(compare, reply):
    bodies = []

    def dying(call):
        return reply if any(b'"system"' in body for body in bodies) else healthy(call)

    def gateway(call):
        bodies.append(call.body)
        return healthy(call)

    out, err = compare([healthy, dying], "--concurrency=1", "-ojson", gateway=gateway, code=1)
    report = json.loads(out)
    assert [row["workload"] for row in report["workloads"]] == ["chats", "shared documents"]
    assert not report["complete"]
    assert "stopped responding" in err


@pytest.mark.parametrize(
    "server",
    [
        pytest.param(lambda call: None if b'"system"' in call.body else healthy(call), id="drops some requests"),
        pytest.param(lambda call: healthy(call) if call.body else Reply(status=501), id="never supported GET"),
    ],
)
def test_a_running_server_with_errors_does_not_end_the_run(compare, server):
    assert json.loads(compare([server] * 2, "--concurrency=1", "--model=m", "-ojson").out)["complete"]


def test_a_server_that_restarts_within_a_round_ends_the_run():
    async def restart(down_address, url):
        async with open_session() as session:
            server = Server(f"http://{down_address}", Upstreams(), session)
            await server.send(Request("/", {}))
            server.url = url
            await server.check_running()

    with refusing_socket() as address, MockServer(healthy) as mock, pytest.raises(TrimtabError, match="stopped"):
        asyncio.run(restart(address, mock.url))
