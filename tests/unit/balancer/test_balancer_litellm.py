"""The LiteLLM callback, called as LiteLLM calls it. LiteLLM is not installed: 300 MB, with conflicting pins."""

import asyncio
import copy
import gc
import json
import pickle
import sys
from types import ModuleType, SimpleNamespace

import pytest

from trimtab import Balancer, TrimtabError
from trimtab.contract import Endpoint, ranking_document

ENDPOINTS = ["http://10.0.0.1:8000", "http://10.0.0.2:8000", "http://vllm"]
BASES = ["http://10.0.0.1:8000/v1", "http://10.0.0.2:8000/v1/", "http://vllm:80/v1"]


@pytest.fixture
def ours(monkeypatch):
    """`trimtab.integrations.litellm`, with LiteLLM's base class in place of LiteLLM."""
    modules = {
        name: ModuleType(name) for name in ("litellm", "litellm.integrations", "litellm.integrations.custom_logger")
    }
    modules["litellm.integrations.custom_logger"].CustomLogger = type("CustomLogger", (), {})
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, name, module)
    monkeypatch.delitem(sys.modules, "trimtab.integrations.litellm", raising=False)
    import trimtab.integrations.litellm as module  # noqa: PLC0415 - only now can it be imported

    yield module
    sys.modules.pop("trimtab.integrations.litellm")


class Proxy:
    """One request after another through the callback."""

    def __init__(self, ours):
        self.balancer = Balancer("models/m", fallback=ENDPOINTS)
        self.routing = ours.Routing(self.balancer)

    def choose(self, *bases, messages=(), **request):
        """The bases that LiteLLM may still choose from, and what it keeps with the request."""
        deployments = [{"litellm_params": {"model": "openai/m", "api_base": base}, "model_info": {}} for base in bases]
        kwargs = {"metadata": {"model_group": "m"}, **request}
        call = self.routing.async_filter_deployments(
            model="m", healthy_deployments=deployments, messages=messages, request_kwargs=kwargs, parent_otel_span=None
        )
        return [d["litellm_params"]["api_base"] for d in asyncio.run(call)], {"litellm_params": kwargs}

    def report(self, kwargs, error=None):
        event = self.routing.async_log_failure_event if error else self.routing.async_log_success_event
        asyncio.run(event(kwargs=kwargs | {"exception": error}, response_obj=None, start_time=None, end_time=None))

    @property
    def in_flight(self):
        return sum(self.balancer.status().in_flight.values())


@pytest.fixture
def proxy(ours):
    return Proxy(ours)


def test_a_conversation_stays_on_the_llm_server_that_has_its_messages_cached(proxy):
    rows = [Endpoint(name, name, 1, 1 / len(ENDPOINTS), "serving") for name in ENDPOINTS]
    fields = {"seq": 1, "published_at": 0.0, "valid_for": 900, "limit": None, "panic": False}
    ranking = ranking_document(policy="models/m", endpoints=rows, llm=True, prefix_aware=True, **fields)
    assert proxy.balancer._ranking_cache.offer(ranking, 0.0)
    bases = set()
    for turn in range(12):
        (base,), request = proxy.choose(*BASES, messages=[{"role": "user", "content": "x" * (50_000 + turn)}])
        proxy.report(request)
        bases.add(base)
    assert len(bases) == 1


def test_litellm_gets_one_deployment_that_is_counted_until_the_request_ends(proxy):
    chosen = []
    for _ in range(9):
        bases, request = proxy.choose(*BASES)
        chosen.append((*bases, request))
    assert {base for base, _ in chosen} == set(BASES)
    assert proxy.in_flight == 9
    for _, request in chosen:
        proxy.report(request)
    assert proxy.in_flight == 0


@pytest.mark.parametrize(("status", "counted"), [(None, 1), (500, 1), (429, 1), (400, 0)])
def test_failed_litellm_attempt_releases_its_ticket(proxy, status, counted):
    _, request = proxy.choose(*BASES)
    proxy.report(request, SimpleNamespace(status_code=status))
    assert proxy.in_flight == 0
    assert len(proxy.balancer._selector.recent_failures()) == counted


def test_a_request_that_ends_unreported_is_not_counted_for_ever(proxy):
    _, request = proxy.choose(*BASES)
    assert proxy.in_flight == 1
    del request
    gc.collect()
    assert proxy.in_flight == 0


def test_the_metadata_can_be_logged_and_copied(proxy):
    _, request = proxy.choose(*BASES)
    metadata = request["litellm_params"]["metadata"]
    assert json.loads(json.dumps(metadata)) == pickle.loads(pickle.dumps(metadata)) == metadata
    proxy.report(copy.deepcopy(request))
    assert proxy.in_flight == 0


@pytest.mark.parametrize(
    "request_kwargs",
    [{"metadata": {"session_id": "chat"}}, {"proxy_server_request": {"headers": {"x-session-id": "chat"}}}],
    ids=["metadata", "header"],
)
def test_a_session_stays_at_one_deployment(proxy, request_kwargs):
    chosen = {tuple(proxy.choose(*BASES, **copy.deepcopy(request_kwargs))[0]) for _ in range(12)}
    assert len(chosen) == 1


def test_deployments_that_the_ranking_does_not_name_keep_their_share(proxy):
    strangers = ["https://api.example.com/v1", None]
    assert proxy.choose(*strangers)[0] == strangers
    left = [tuple(proxy.choose(*BASES[:2], *strangers)[0]) for _ in range(400)]
    assert 120 < left.count(tuple(strangers)) < 280
    assert set(left) == {tuple(strangers), *((base,) for base in BASES[:2])}


def test_deployment_that_litellm_marks_unhealthy_is_not_picked(proxy):
    assert {tuple(proxy.choose(*BASES[1:])[0]) for _ in range(30)} == {(base,) for base in BASES[1:]}


def test_routing_is_made_from_the_environment(ours, monkeypatch):
    monkeypatch.delenv("TRIMTAB_POLICY", raising=False)
    with pytest.raises(TrimtabError, match="TRIMTAB_POLICY is not set"):
        ours.routing  # noqa: B018
    monkeypatch.setenv("TRIMTAB_POLICY", "models/m")
    monkeypatch.setenv("TRIMTAB_REDIS_URL", "nonsense://")
    with pytest.raises(ValueError, match="Redis URL"):
        ours.routing  # noqa: B018


def test_unreported_litellm_attempt_is_released_and_retried_elsewhere(proxy):
    """As LiteLLM 1.106 does: of the attempts of one request it reports the first, and the proxy the end."""
    request = {"metadata": {"model_group": "m"}, "litellm_trace_id": "request 1"}
    bases = [proxy.choose(*BASES, **request)[0][0] for _ in BASES]
    assert sorted(bases) == sorted(BASES), "each attempt goes where none was before"
    assert proxy.in_flight == 1
    assert len(proxy.balancer._selector.recent_failures()) == 2
    assert proxy.choose(*BASES, **request)[0], "all were tried, so any will do"
    asyncio.run(
        proxy.routing.async_post_call_failure_hook(
            request_data=request, user_api_key_dict=None, original_exception=SimpleNamespace(status_code=400)
        )
    )
    assert proxy.in_flight == 0


def test_requests_that_share_their_metadata_do_not_end_each_other(proxy):
    metadata = {"user": "a"}
    for name in ("request 1", "request 2"):
        proxy.choose(*BASES, metadata=metadata, litellm_trace_id=name)
    assert proxy.balancer._selector.recent_failures() == {}


def test_a_synchronous_call_to_a_ranked_server_warns_once_that_it_bypasses_trimtab(proxy, caplog):
    proxy.routing.pre_call_check({"litellm_params": {"api_base": "https://other.example/v1"}})
    assert not caplog.records
    for base in BASES:
        proxy.routing.pre_call_check({"litellm_params": {"api_base": base}})
    (record,) = caplog.records
    assert "Router.acompletion()" in record.getMessage()
