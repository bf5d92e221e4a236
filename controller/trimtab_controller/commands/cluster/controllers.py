"""Asks the controller's pods in the cluster, through the routes in `commands/routes.py`."""

import json
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Any, NamedTuple
from urllib.parse import urlencode, urlsplit

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError, DependencyError, TrimtabError
from trimtab_common.kubernetes.client import KubeApi, describe_cluster
from trimtab_common.kubernetes.port_forward import PodPort, forward_port
from trimtab_common.settings import Settings
from trimtab_controller.commands.cluster.connection import (
    Raw,
    connect_cluster,
    find_named_port,
    is_ready,
    list_objects,
    notify,
)

STATUS_PATH = "/v1/status"
EXPLAIN_PATH = "/v1/explain"
QUEUES_PATH = "/v1/queues"
STATE_PATH = "/v1/state"
LABELS = {"app.kubernetes.io/name": "trimtab"}
DEFAULT_PORT = 8080
RESPONSE_SECONDS = 30.0
"""The time for one pod's answer. Searching a full journal, or measuring a RabbitMQ queue, takes several seconds."""
START_SECONDS = 120.0
"""How long a starting controller is waited for. Longer allows a slower image pull, but reports a stuck pod later."""
POLL_SECONDS = 1.0
STARTING_REASONS = ("ContainerCreating", "PodInitializing")
"""The reasons for which a container waits although nothing has failed."""


class Reply(NamedTuple):
    """One pod's document, or why it gave none.

    Args:
        status: that of the HTTP response, or the one that fits the failure. `TOO_EARLY` means that it is starting.
    """

    status: int
    document: dict[str, Any]

    @property
    def error(self) -> str:
        """Why there is no document."""
        return str(self.document.get("error", f"HTTP {self.status}"))


class Answers(NamedTuple):
    """The documents of the pods that have answered, and the errors of the others."""

    documents: list[dict[str, Any]]
    errors: list[str]

    def choose_by_policy(self) -> dict[str, dict[str, Any]]:
        """Return the document that speaks for each policy: that of the pod which leads it, or else a standby's."""
        as_standby = {key: document for document in self.documents for key in document["policies"]}
        return as_standby | {key: each for each in self.documents for key in each["policies"] if key in each["leads"]}


class Controllers:
    """The pods of one installation: a leader and its standby, or the shards.

    Args:
        alternative: says how the command can do without them.
    """

    def __init__(self, kube: KubeApi, namespace: str, alternative: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self._kube = kube
        self._namespace = namespace
        self._alternative = alternative
        self._clock = clock

    def ask(self, path: str, query: Mapping[str, str] | None = None, *, one_is_enough: bool = False) -> Answers:
        """Return the pods' answers to a route. If none has one because the controller is starting, wait for it.

        Raises:
            TrimtabError: no pod has an answer. It is a `ConfigError` if they reject the query.
        """
        target = f"{path}?{urlencode(query or {})}"
        deadline = Deadline.after(START_SECONDS, self._clock)
        has_notified = False
        while True:
            replies = self._ask_pods(target, one_is_enough=one_is_enough)
            documents = [reply.document for reply in replies if reply.status == HTTPStatus.OK]
            errors = list(dict.fromkeys(reply.error for reply in replies if reply.status != HTTPStatus.OK))
            if documents:
                return Answers(documents, errors)
            statuses = {reply.status for reply in replies}
            message = "; ".join(errors) or f"the controller has no pod in namespace {self._namespace}"
            if HTTPStatus.TOO_EARLY not in statuses or deadline.expired():
                raise ConfigError(message) if statuses == {HTTPStatus.BAD_REQUEST} else TrimtabError(message)
            if not has_notified:
                notify(f"{message}; waiting up to {START_SECONDS:g} s")
                has_notified = True
            self._clock.sleep(POLL_SECONDS)

    def _ask_pods(self, target: str, *, one_is_enough: bool) -> list[Reply]:
        """Ask the current pods: all at once, or in turn until one has an answer."""
        pods = sorted(_list_pods(self._kube, self._namespace), key=is_ready, reverse=True)
        if not one_is_enough:
            with ThreadPoolExecutor() as executor:
                return list(executor.map(partial(self._ask_pod, target), pods))
        replies = []
        for pod in pods:
            replies.append(self._ask_pod(target, pod))
            if replies[-1].status == HTTPStatus.OK:
                break
        return replies

    def _ask_pod(self, target: str, pod: Raw) -> Reply:
        """Ask one pod, and explain a failure with what Kubernetes knows about it."""
        name = pod["metadata"]["name"]
        if fault := _find_fault(pod):
            return _failure(HTTPStatus.SERVICE_UNAVAILABLE, f"pod {name} is not running: {fault}")
        port = PodPort(self._namespace, name, find_named_port(pod, "http") or DEFAULT_PORT)
        reply = _get(self._kube, port, target) if pod["status"].get("phase") == "Running" else None
        if reply is None or (reply.status == HTTPStatus.BAD_GATEWAY and not is_ready(pod)):
            return _failure(HTTPStatus.TOO_EARLY, f"pod {name} is starting")
        match reply.status:
            case HTTPStatus.NOT_FOUND:
                advice = f"upgrade it, or run the command there: kubectl exec -n {self._namespace} {name} -- trimtab"
                return _failure(reply.status, f"pod {name} runs 0.14.0 or older, which answers no commands; {advice}")
            case HTTPStatus.FORBIDDEN:
                return _failure(reply.status, f"{reply.error}; {self._alternative}")
            case HTTPStatus.BAD_GATEWAY | HTTPStatus.GATEWAY_TIMEOUT | HTTPStatus.INTERNAL_SERVER_ERROR:
                return _failure(reply.status, f"pod {name} did not answer: {reply.error}")
        return reply


@contextmanager
def find_controllers(settings: Settings, namespace: str, alternative: str) -> Iterator[Controllers | None]:
    """Yield the installation in a namespace, or the cluster's only one. If there is none, say so, and yield None.

    Args:
        alternative: says how the command can do without the controller.

    Raises:
        TrimtabError: there are several, or the stated namespace has none.
    """
    with connect_cluster(settings) as kube:
        if kube is None:
            if namespace:
                raise ConfigError("--namespace needs Kubernetes; give --kubeconfig FILE")
            yield None
            return
        chosen = _choose_namespace(kube, describe_cluster(settings), namespace, alternative)
        yield None if chosen is None else Controllers(kube, chosen, alternative)


def _choose_namespace(kube: KubeApi, cluster: str, stated: str, alternative: str) -> str | None:
    """Return the namespace of the installation to ask, and say which it is, or why there is none."""
    try:
        namespaces = sorted({pod["metadata"]["namespace"] for pod in _list_pods(kube, stated)})
    except DependencyError as error:
        if stated:
            raise TrimtabError(f"cannot find the controller in {cluster}: {error}; {alternative}") from error
        notify(f"cannot search {cluster} for the controller: {error}; name its namespace with --namespace")
        return None
    if len(namespaces) > 1:
        raise ConfigError(f"Trimtab runs in the namespaces {', '.join(namespaces)}; choose one with --namespace")
    if not namespaces:
        if stated:
            raise TrimtabError(f"no controller runs in namespace {stated} of {cluster}")
        notify(f"no controller runs in {cluster}")
        return None
    notify(f"asking the controller in namespace {namespaces[0]} of {cluster}")
    return str(namespaces[0])


def _list_pods(kube: KubeApi, namespace: str) -> list[Raw]:
    """List the controller's pods that have not ended. An empty namespace means all."""
    pods = list_objects(kube, "pods", namespace, LABELS)
    return [pod for pod in pods if pod["status"].get("phase") not in ("Succeeded", "Failed")]


def _find_fault(pod: Raw) -> str:
    """Return why a pod cannot start without the user's help; empty if it runs or is starting."""
    status = pod["status"]
    waiting = [each.get("state", {}).get("waiting") for each in status.get("containerStatuses") or ()]
    unscheduled = [each for each in status.get("conditions") or () if each.get("reason") == "Unschedulable"]
    faults = (each for each in (*waiting, *unscheduled) if each and each.get("reason") not in STARTING_REASONS)
    return next((": ".join(filter(None, (each.get("reason"), each.get("message")))) for each in faults), "")


def _get(kube: KubeApi, port: PodPort, target: str) -> Reply:
    """Send one GET request to a pod's port."""
    with (
        forward_port(kube, lambda: port) as url,
        closing(HTTPConnection(urlsplit(url).netloc, timeout=RESPONSE_SECONDS)) as connection,
    ):
        try:
            connection.request("GET", target)
            with connection.getresponse() as response:
                is_json = response.headers.get_content_type() == "application/json"
                document = json.load(response) if is_json else {"error": response.read().decode().strip()}
        except TimeoutError:
            return _failure(HTTPStatus.GATEWAY_TIMEOUT, f"no response within {RESPONSE_SECONDS:g} s")
        except (OSError, HTTPException, ValueError) as error:
            return _failure(HTTPStatus.BAD_GATEWAY, str(error))
    return Reply(response.status, document)


def _failure(status: int, message: str) -> Reply:
    """Return the reply of a pod that has no document."""
    return Reply(status, {"error": message})
