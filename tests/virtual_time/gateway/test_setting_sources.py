"""A setting means the same from a flag, `serve --policy`, a gateway's policy file and the controller's ranking."""

import asyncio
import json
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
import yaml
from support.gateway_pools import endpoint
from support.played_envoy import PlayedEnvoy
from support.serve_flags import reader_for

from lab.clock import VirtualEventLoop
from trimtab.balancer.shared_state import SharedState
from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_common.policy.gateway_settings import gateway_settings
from trimtab_common.policy.load import load_paths
from trimtab_gateway.commands.gateway.policies import PolicyFolder
from trimtab_gateway.pool.client import Connection
from trimtab_gateway.pool.identify import Recogniser
from trimtab_gateway.runtime.tasks import BackgroundTasks
from trimtab_gateway.services.policy_services import PolicyServices, Sources
from trimtab_gateway.standalone.listed_services import ListedServers, ListedServices

URLS = [endpoint(1), endpoint(2)]
ON_KUBERNETES = ["policy file", "ranking"]
SOURCES = ["flags", "serve --policy", *ON_KUBERNETES]
INSTANCES = {"selector": {"service": "app"}, "endpoint": "http://{pod_ip}:8000"}
PREDICT = "POST /predict"
CHAT = "POST /v1/chat/completions"
ONE_SLOT = "concurrency: {perInstance: 1}"
REQUESTS = 14


class InlineLoop(VirtualEventLoop):
    """Runs what is meant for a thread at once, so that no virtual time passes meanwhile."""

    def run_in_executor(self, _executor, function, *arguments):
        future = self.create_future()
        future.set_result(function(*arguments))
        return future


class Gateway(PlayedEnvoy):
    """A gateway in front of two servers that never answer."""

    def __init__(self, clock, folder):
        super().__init__(clock, fallback=URLS)
        self.tasks = BackgroundTasks()
        self.file = folder / "app.yaml"

    def write_policy(self, sections):
        spec = {"instances": INSTANCES, "routing": {}, **yaml.safe_load(f"{{{sections}}}")}
        metadata = {"name": "app", "namespace": "models"}
        self.file.write_text(
            json.dumps({"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec})
        )

    def serve(self, *flags):
        reader = reader_for(*flags)
        inspect = Recogniser(self.pools.shared.model_client, {}).inspect
        listed = ListedServers(URLS, inspect, reader.current, refresh_fleet=reader.refresh)
        ListedServices(listed, self.directory, self.tasks).start()

    def run_on_kubernetes(self, *, has_file):
        read_files = PolicyFolder(self.file.parent).read if has_file else None
        sources = Sources(["models/app"], [], lambda _: None, partial(SharedState, clock=self.clock), read_files)
        PolicyServices(sources, self.directory, self.tasks).__enter__()
        if not has_file:
            spec = load_paths([self.file]).policies[0].policy.spec
            limit = spec.concurrency and base_limit(spec.concurrency, len(URLS))
            self.pools.publish(self.directory.only(), [1, 2], limit, spec.is_llm, settings=gateway_settings(spec))

    async def burst(self, line=PREDICT, seconds=10.0, count=REQUESTS):
        """Return how many requests each server has got after this time, and how many clients have been refused."""
        exchanges = [self.start(line, {"model": "m"}) for _ in range(count)]
        await asyncio.sleep(seconds)
        by_server = Counter(exchange.server for exchange in exchanges)
        return [by_server[1], by_server[2]], sum(bool(exchange.error) for exchange in exchanges)


@pytest.fixture
def play(clock, tmp_path, monkeypatch):
    """Return what a scene observes. The servers list a model of `owner`, if there is one."""

    def run(source, flags, sections, scene=Gateway.burst, owner=""):
        async def request(_self, _method, path, *_, **__):
            if owner and path == "/v1/models":
                return SimpleNamespace(status=200, body=json.dumps({"data": [{"id": "m", "owned_by": owner}]}).encode())
            return SimpleNamespace(status=404, body=b"")

        async def main():
            gateway = Gateway(clock, tmp_path)
            gateway.write_policy(sections)
            if source in ON_KUBERNETES:
                gateway.run_on_kubernetes(has_file=source == "policy file")
            else:
                gateway.serve(*(flags.split() if source == "flags" else [f"--policy={gateway.file}"]))
            try:
                await asyncio.sleep(1)
                gateway.tasks.check()
                return await scene(gateway)
            finally:
                await gateway.tasks.stop()

        monkeypatch.setattr(Connection, "request", request)
        monkeypatch.setattr(Connection, "open", lambda _: asyncio.sleep(0))
        with asyncio.Runner(loop_factory=lambda: InlineLoop(clock)) as runner:
            return runner.run(main())

    return run


WITH_SLO = f"{ONE_SLOT}, slo: {{latency: 2s}}, admission: {{}}"
SETTINGS = {
    "nothing": ("", "", 10, [7, 7], 0),
    "one slot": ("--slots 1", ONE_SLOT, 10, [1, 1], 0),
    "three slots": ("--slots 3", "concurrency: {perInstance: 3}", 10, [3, 3], 0),
    "slots with admission": ("--slots 1", f"{ONE_SLOT}, admission: {{}}", 10, [1, 1], 0),
    "slots with jobs": ("--slots 1 --jobs", f"{ONE_SLOT}, jobs: {{}}", 10, [1, 1], 0),
    "a target in a burst": ("--slots 1 --slo latency=2s", WITH_SLO, 4, [1, 1], 0),
    "a target in an overload": ("--slots 1 --slo latency=2s", WITH_SLO, 10, [1, 1], 12),
    "maxWait": (None, f"{ONE_SLOT}, admission: {{maxWait: 3s}}", 4, [1, 1], 12),
    "a limit": (None, "concurrency: {perInstance: 3, max: 4}, admission: {}", 10, [2, 2], 0),
}


@pytest.mark.slow(
    except_for=[
        *(f"{name}-ranking-plain" for name in SETTINGS),
        *(f"a target in an overload-{source}-OpenAI-compatible" for source in SOURCES),
    ]
)
@pytest.mark.parametrize(("owner", "line"), [("", PREDICT), ("acme", CHAT)], ids=["plain", "OpenAI-compatible"])
@pytest.mark.parametrize(
    ("name", "source"),
    [(name, source) for name, row in SETTINGS.items() for source in SOURCES if (source, row[0]) != ("flags", None)],
)
def test_clients_and_servers_see_the_same_from_every_source(play, name, source, owner, line):
    flags, sections, seconds, on_servers, refused = SETTINGS[name]
    scene = partial(Gateway.burst, line=line, seconds=seconds)
    assert play(source, flags, sections, scene, owner) == (on_servers, refused)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["flags", "ranking"])
def test_without_a_target_a_prediction_waits_for_its_slot_beyond_five_minutes(play, source):
    assert play(source, "--slots 1", ONE_SLOT, partial(Gateway.burst, seconds=305, count=3)) == ([1, 1], 0)


@pytest.mark.parametrize("source", SOURCES)
def test_a_full_queue_refuses_requests_instead_of_exceeding_the_slots(play, source):
    async def scene(gateway):
        gateway.directory.only().hold_queue._max_requests = 2
        return await gateway.burst()

    assert play(source, "--slots 1", ONE_SLOT, scene) == ([1, 1], 10)


@pytest.mark.slow(except_for=["concurrency: {perInstance: 1}, slo: {latency: 2s}-[1, 1]-ranking"])
@pytest.mark.parametrize("source", ON_KUBERNETES)
@pytest.mark.parametrize(
    ("sections", "on_servers"),
    [
        ("concurrency: {}", [7, 7]),
        ("concurrency: {perInstance: 1, adaptive: true}", [7, 7]),
        ("concurrency: {perInstance: 1, min: 2}", [7, 7]),
        ("concurrency: {perInstance: 1, queue: model_requests}", [7, 7]),
        ("concurrency: {perInstance: 1, output: {kind: bullmq, queue: work}}", [7, 7]),
        ("concurrency: {perInstance: 3, max: 4}, jobs: {}", [3, 3]),
        (f"{ONE_SLOT}, slo: {{latency: 2s}}", [1, 1]),
    ],
    ids=str,
)
def test_without_admission_only_stated_slots_hold_requests_and_none_is_refused(play, source, sections, on_servers):
    assert play(source, None, sections) == (on_servers, 0)


@pytest.mark.parametrize("source", ON_KUBERNETES)
@pytest.mark.parametrize(("line", "sent"), [(CHAT, REQUESTS), ("POST /v1/embeddings", 2)])
def test_slots_hold_an_llm_engines_predictions_but_not_its_generations(play, source, line, sent):
    sections = f"{ONE_SLOT}, signals: {{preset: vllm}}"
    on_servers, refused = play(source, None, sections, partial(Gateway.burst, line=line), "vllm")
    assert (sum(on_servers), refused) == (sent, 0)


@pytest.mark.parametrize("owner", ["", "acme", "vllm"], ids=["plain", "OpenAI-compatible", "vLLM"])
@pytest.mark.parametrize(
    ("flags", "sections"),
    [
        ("--slots 1", ""),
        ("--slots 1 --slo latency=2s", ""),
        ("--slo ttft=1s", ""),
        ("--no-admission", ""),
        (None, ONE_SLOT),
        (None, WITH_SLO),
        (None, "routing: {prefixAware: false}"),
    ],
    ids=str,
)
def test_no_setting_for_load_changes_what_a_key_may_do(play, owner, flags, sections):
    async def scene(gateway):
        errors = {}
        for line in (CHAT, PREDICT, "DELETE /v1/models/m", "POST /v1/models", "GET /admin", "POST /sleep"):
            for grant in ({}, {"x_trimtab_models": "m"}, {"x_trimtab_models": "other"}):
                exchange = gateway.start(line, {"model": "m"}, x_trimtab_access="application", **grant)
                await asyncio.sleep(0.1)
                errors[line, *grant.values()] = exchange.error or (exchange.respond({}).server and "sent")
                exchange.end()
        return errors

    without = play("flags", "", "", scene, owner)
    assert (without[(CHAT,)], without[("DELETE /v1/models/m",)]) == ("sent", "permission_denied" if owner else "sent")
    assert play("flags" if flags else "serve --policy", flags, sections, scene, owner) == without


@pytest.mark.parametrize("source", ["serve --policy", "policy file"])
@pytest.mark.parametrize(("edit", "slots"), [("perInstance: 2", 2), ("perInstance: many", 1)], ids=["valid", "invalid"])
def test_an_edited_policy_applies_by_itself_unless_it_is_invalid(play, caplog, source, edit, slots):
    async def scene(gateway):
        gateway.write_policy(f"concurrency: {{{edit}}}")
        await asyncio.sleep(6)
        return await gateway.burst()

    assert play(source, None, ONE_SLOT, scene) == ([slots, slots], 0)
    assert caplog.text.count("spec.concurrency.perInstance") == (slots == 1)


def test_a_policy_that_is_still_being_written_is_not_applied(clock, tmp_path):
    gateway = Gateway(clock, tmp_path)
    gateway.write_policy(ONE_SLOT)
    reader = reader_for(f"--policy={tmp_path}")
    before = reader.current
    gateway.write_policy("")
    assert reader.refresh() is before
    assert reader.refresh() != before
