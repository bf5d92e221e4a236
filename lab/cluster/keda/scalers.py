"""KEDA's `prometheus` and `metrics-api` scalers, and the formula of `scalingModifiers`."""

import ast
import json
import operator
from collections.abc import Callable, Mapping
from urllib.parse import urlsplit

import requests

from lab.cluster.keda.objects import Json, Metric

type Fetch = Callable[[str, Mapping[str, str]], str]
"""Returns the body for a URL and its query parameters, or raises TriggerError."""

TIMEOUT_SECONDS = 10.0
LOOPBACK_ALIAS = "loopback.test"
"""Stands for 127.0.0.1 in a trigger. Real KEDA bypasses its proxy, and so the test's clock, for a loopback address."""
LOOPBACK_HOSTS = frozenset({"127.0.0.1", "localhost", "::1"})
_OPERATORS: dict[type[ast.operator], Callable[[float, float], float]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
}


class TriggerError(Exception):
    """A trigger has no value."""


def fetch_loopback(url: str, params: Mapping[str, str]) -> str:
    """Fetch a URL on loopback. Any other host fails without a request, as test manifests name in-cluster Services."""
    if urlsplit(url).hostname == LOOPBACK_ALIAS:
        url = url.replace(LOOPBACK_ALIAS, "127.0.0.1", 1)
    if urlsplit(url).hostname not in LOOPBACK_HOSTS:
        raise TriggerError(f"{url} is not on loopback")
    try:
        with requests.Session() as session:
            session.trust_env = False
            response = session.get(url, params=params, timeout=TIMEOUT_SECONDS)
            response.raise_for_status()
    except requests.RequestException as error:
        raise TriggerError(str(error)) from error
    return response.text


def read_metric(metric: Metric, fetch: Fetch, now: float) -> float | None:
    """Return the value of a metric at `now`; None if one of its triggers fails."""
    try:
        values = {trigger.get("name", ""): _read_trigger(trigger, fetch, now) for trigger in metric.triggers}
        if metric.formula is None:
            return next(iter(values.values()))
        return _evaluate(ast.parse(metric.formula, mode="eval").body, values)
    except TriggerError, ZeroDivisionError:
        return None


def _read_trigger(trigger: Json, fetch: Fetch, now: float) -> float:
    if trigger["type"] == "prometheus":
        return _query_prometheus(trigger["metadata"], fetch, now)
    return _read_metrics_page(trigger["metadata"], fetch)


def _query_prometheus(metadata: Json, fetch: Fetch, now: float) -> float:
    body = fetch(f"{metadata['serverAddress']}/api/v1/query", {"query": metadata["query"], "time": str(now)})
    series = json.loads(body)["data"]["result"]
    if not series and metadata.get("ignoreNullValues", "true") == "true":
        return 0.0
    if len(series) != 1:
        raise TriggerError(f"expected one series, got {len(series)}")
    return float(series[0]["value"][1])


def _read_metrics_page(metadata: Json, fetch: Fetch) -> float:
    if metadata.get("format") != "prometheus":
        raise NotImplementedError("the KEDA stand-in reads metrics-api triggers only with format: prometheus")
    for line in fetch(metadata["url"], {}).splitlines():
        series, _, value = line.rpartition(" ")
        if series == metadata["valueLocation"]:
            return float(value)
    raise TriggerError(f"no series {metadata['valueLocation']}")


def _evaluate(node: ast.expr, values: Mapping[str, float]) -> float:
    match node:
        case ast.Name(id=name):
            return values[name]
        case ast.Constant(value=int() | float() as number):
            return float(number)
        case ast.BinOp(left=left, op=op, right=right) if type(op) in _OPERATORS:
            return _OPERATORS[type(op)](_evaluate(left, values), _evaluate(right, values))
    raise NotImplementedError(f"the KEDA stand-in cannot evaluate {ast.unparse(node)}")
