"""Prometheus-compatible stores, each emulated from its documentation by a proxy in front of a real Prometheus."""

import re
import time
import urllib.error
import urllib.request
from urllib.parse import parse_qs, urlsplit

import pytest
from support.eventually import PATIENCE_SECONDS
from support.model_servers import SERVERS
from support.remote_write import sample, write

from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.observe.metrics_reader import MetricsReader

pytestmark = pytest.mark.integration

NO_NAME = re.compile(r"__name__|[({,\s]\{")
"""A regular expression on the name, or a selector without one."""


def refused(handler, status, text):
    handler.reply({"status": "error", "errorType": "bad_data", "error": text}, status)
    return True


GOOGLE_PARAMETERS = {
    "/api/v1/query": {"query", "time", "timeout"},
    "/api/v1/query_range": {"query", "start", "end", "step", "timeout"},
}


def google(handler, path, query):
    """Serve only queries that name their metric and have no parameter outside the Prometheus API."""
    if path not in GOOGLE_PARAMETERS:
        return refused(handler, 404, "not found")
    for name in parse_qs(urlsplit(handler.path).query).keys() - GOOGLE_PARAMETERS[path]:
        message = f'Invalid JSON payload received. Unknown name "{name}": Cannot bind query parameter.'
        handler.reply({"error": {"code": 400, "message": message, "status": "INVALID_ARGUMENT"}}, 400)
        return True
    if NO_NAME.search(re.sub(r'"[^"]*"', '""', query)):
        return refused(handler, 400, "a query must name its metric")
    return False


def azure(handler, *_):
    if handler.headers["Authorization"] != "Bearer entra":
        return refused(handler, 401, "Unauthorized")
    return False


def mimir(handler, path, _):
    if handler.headers["X-Scope-OrgID"] != "ml":
        handler.reply(b"no org id\n", 401)
        return True
    return not path.startswith("/prometheus/") and refused(handler, 404, "page not found")


def thanos(handler, path, _):
    """It scrapes nothing itself."""
    return path.endswith("/targets") and refused(handler, 404, "not found")


STORES = {"Google": google, "Azure": azure, "Mimir": mimir, "Thanos": thanos}


@pytest.fixture(scope="module")
def prometheus_with_servers(backfilled_prometheus):
    """A server of each preset, two answers a minute before now on."""
    url, now = backfilled_prometheus("", "--web.enable-remote-write-receiver"), time.time()
    times = [now - 15 * n for n in range(20, 0, -1)]
    for number, (told, *_) in enumerate(SERVERS.values()):
        where = {"service": f"s{number}", "pod": "p"}
        series = [("up", {}, 1, 0.0), *told]
        stored = [
            ({**labels, **where, "__name__": name}, [sample(first + rate * (at - now + 900), at) for at in times], [])
            for name, labels, first, rate in series
        ]
        write(url, stored)
    return url, now


@pytest.mark.parametrize("name", STORES)
def test_each_store_is_queried_in_its_own_dialect(prometheus_with_servers, serve, policy, tmp_path, name):
    url, now = prometheus_with_servers

    def behave(handler):
        path, query = urlsplit(handler.path).path, parse_qs(urlsplit(handler.path).query).get("query", [""])[0]
        if STORES[name](handler, path, query):
            return
        try:
            with urllib.request.urlopen(
                url + handler.path.removeprefix("/prometheus"), timeout=PATIENCE_SECONDS
            ) as answer:
                handler.reply(answer.read())
        except urllib.error.HTTPError as error:
            with error:
                handler.reply(error.read(), error.code)

    (tmp_path / "token").write_text("entra")
    server = serve(behave)
    settings = Settings(
        prometheus_url=server.url + "/prometheus" * (name == "Mimir"),
        prometheus_tenant="ml" * (name == "Mimir"),
        prometheus_token_file=str(tmp_path / "token") if name == "Azure" else "",
        prometheus_timeout_seconds=PATIENCE_SECONDS,
    )
    policies = [
        policy(f"s{number}", key=more[1] if len(more) > 1 else "pod", signals={"preset": preset})
        for number, ((preset, _), (_, *more)) in enumerate(SERVERS.items())
        if preset in ("fastapi", "vllm") or (name == "Google" and preset != "kubernetes")
    ]
    reader = MetricsReader(settings)
    answer = reader.read(policies, now, Deadline.after(PATIENCE_SECONDS))
    reader.close()
    assert answer.problems == []
    silent = [
        made.spec.signals.preset
        for made in policies
        if not (answer.policies[made.key].values.get(Signal.RATE) or made.spec.signals.preset in {"dcgm", "llama-cpp"})
    ]
    assert silent == []
