"""What routing needs to know from a request's headers. This module is pure."""

import re
from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from math import inf
from secrets import token_bytes
from typing import NamedTuple
from urllib.parse import parse_qs, unquote

from trimtab.balancer.prompt import MAX_BODY_BYTES, carries_prompt
from trimtab.integrations.responses_api import creates_response, response_id_in_path
from trimtab.integrations.target import SESSION_HEADER
from trimtab_gateway.profiles.routes import PromptApi, Route
from trimtab_gateway.request.reasons import Reasons
from trimtab_gateway.request.route_history import RouteHistory
from trimtab_gateway.request.traffic import (
    INTERACTIVE,
    TrafficClass,
)

SERVICE_HEADER = "x-trimtab-service"
PRIORITY_HEADER = "x-trimtab-priority"
TENANT_HEADER = "x-trimtab-tenant"
JOB_HEADER = "x-trimtab-job"
"""Set by the jobs process: `run [ADDRESS TO AVOID]` on a job, `find` for its service, or a step of `job_check`."""
LEASE_HEADER = "x-trimtab-lease"
"""The percent-encoded lease of the job for which a queue worker sends the request."""
ADMIN_HEADER = "x-trimtab-admin"
"""Envoy sets this on the routes of jobs and the dashboard, for a key whose line has the grant `admin`."""
ACCESS_HEADER = "x-trimtab-access"
"""Envoy sets this to the grants of a key that is not an administrator's."""
MODELS_HEADER = "x-trimtab-models"
"""Envoy sets this to the only models that a key may use, each percent-encoded, with commas between them."""
KEY_HEADERS = ("x-trimtab-key-digest", "authorization", "x-api-key", "api-key")
"""The bundled Envoy sends only the first, a digest of the others, so that the picker never sees a credential."""
MAX_TENANT_CHARACTERS = 100
"""The part of a tenant's name that counts, which bounds the memory for it."""
RETRY_COUNT_HEADER = "x-stainless-retry-count"
"""The SDKs of OpenAI and Anthropic number their retries in this header."""
PRIORITY_NAMES = {"high": 1, "normal": 0, "low": -1, "": 0}

_KEY_SALT = token_bytes(16)
_MAX_LENGTH_DIGITS = 18
_INTEGER = re.compile(r"[+-]?[0-9]{1,9}")


class Classification(NamedTuple):
    """What a request is to its service.

    Attributes:
        values: those of the placeholders in its path.
        history: what is known about its route; None if a profile lists that.
        is_inference: whether it may run the model, and so takes a slot and counts as demand.
        is_prediction: whether that is anything but an LLM's generation, such as an embedding or an image.
    """

    route: Route
    values: Mapping[str, str]
    history: RouteHistory | None
    is_inference: bool
    is_prediction: bool

    @property
    def starts_task(self) -> bool:
        """Whether its server is expected to answer before it does the work."""
        return self.is_inference and (self.history or self.route).starts_task


class Holder(NamedTuple):
    """The engine or server that has a request's state.

    Attributes:
        is_required: whether another's answer could be a wrong one.
        is_session: whether only its session binds the request, and no id or file.
    """

    name: str
    is_required: bool = False
    is_session: bool = False


@dataclass(slots=True)
class Request:
    """An HTTP request, and what has been learned from its body so far.

    Attributes:
        headers: by lower-case name, including `:method` and `:path` if the proxy forwards them.
        has_body: whether a body follows.
        subset: the addresses (IP:PORT or IP) to which the proxy restricts the request; None if any server will do.
        model: the model that the request names; empty if there is none, or it is not known yet.
        checkpoint: the model that its server must have in memory, as its body names it. It selects no service.
        is_streaming: whether the body asks for the response as a stream.
        may_withhold_output: whether the stream may stay silent after the prefill, as while a tool call is generated.
        awaits_first_token: whether admission control has the proxy report the first token.
        is_later_turn: whether the prompt continues a conversation in which the model has answered.
        is_stored: whether the body asks the server to store the response.
        max_output_tokens: the limit that the body sets for the response; 0 if it sets none.
        body_bytes: the body's size, once it has been read.
        has_several_services: whether it is routed by its model, and more than one service has that.
        has_unlisted_model: whether no server has listed its model, even after a search.
        pool_ips: the pods of the InferencePool through which it came, if any.
        prompt_api: the servers' own inference API that it calls, if any.
        traffic: its class by its origin: a client, the queue of jobs, or a queue worker with a verified lease.
        client_address: the client's IP address; empty if the proxy does not say.
        cookies: at least those that the gateway has set.
        owner: the tenant that its API key names; empty if the gateway checks no keys.
        failed_on: the address of the server on which its last attempt failed.
        answered_at: the monotonic time from which only its response's transfer remained; infinity for a stream.
        content_length: the announced size of the body; 0 if there is none.
        is_body_readable: whether the body is uncompressed, and not announced to be over the size limit.
        target: the path and the query, as its server gets them.
        path: the same without the query and a trailing slash.
    """

    headers: Mapping[str, str]
    has_body: bool
    subset: frozenset[str] | None = None
    model: str = ""
    is_streaming: bool = False
    may_withhold_output: bool = False
    awaits_first_token: bool = False
    is_later_turn: bool = False
    max_output_tokens: int = 0
    body_bytes: int = 0
    has_several_services: bool = False
    has_unlisted_model: bool = False
    pool_ips: Container[str] | None = None
    prompt_api: PromptApi | None = None
    traffic: TrafficClass = INTERACTIVE
    client_address: str = ""
    cookies: str = ""
    owner: str = ""
    failed_on: str = ""
    checkpoint: str = ""
    is_stored: bool = False
    answered_at: float = inf
    classification: Classification | None = None
    holder: Holder | None = None
    reasons: Reasons = field(default_factory=Reasons, compare=False)
    content_length: int = field(init=False)
    is_body_readable: bool = field(init=False)
    method: str = field(init=False)
    target: str = field(init=False)
    path: str = field(init=False)
    _has_prompt_route: bool = field(init=False)

    def __post_init__(self) -> None:
        length = self.headers.get("content-length")
        is_valid = length is None or (length.isascii() and length.isdecimal() and len(length) <= _MAX_LENGTH_DIGITS)
        self.content_length = int(length) if length and is_valid else 0
        self.is_body_readable = is_valid and self.content_length <= MAX_BODY_BYTES and not self._is_compressed
        self.method = self.headers.get(":method", "")
        self.set_target(self.headers.get(":path", ""))

    def set_target(self, target: str) -> None:
        """Replace the path and the query."""
        self.target = target
        self.path = target.partition("?")[0].rstrip("/")
        self._has_prompt_route = carries_prompt(self.method, target)

    @property
    def is_read(self) -> bool:
        """Whether its method changes nothing."""
        return self.method in ("GET", "HEAD", "OPTIONS")

    @property
    def is_websocket(self) -> bool:
        """Whether it opens a WebSocket. Envoy does not forward `Upgrade`, but leaves such a request open."""
        return self.method == "GET" and self.has_body and not self.content_length

    @property
    def prefers_async(self) -> bool:
        """Whether it asks to become a job."""
        return "prefer" in self.headers and self.method == "POST" and "respond-async" in self.headers["prefer"].lower()

    @property
    def session(self) -> str | None:
        """The session affinity key, if the client sent one."""
        return self.headers.get(SESSION_HEADER)

    @property
    def origin(self) -> str:
        """The origin of the web page that sent the request; empty if the client is no browser."""
        return self.headers.get("origin", "")

    @property
    def service_name(self) -> str:
        """The policy that the client asks for by header, as `name` or `namespace/name`; empty if it does not."""
        return self.headers.get(SERVICE_HEADER, "").strip().lower()

    @property
    def model_in_query(self) -> str:
        """The `model` parameter of the query, which WebSocket APIs use; empty if there is none."""
        query = self.target.partition("?")[2]
        return parse_qs(query).get("model", [""])[0] if query else ""

    @property
    def priority(self) -> int | None:
        """The priority for admission control, where higher goes first; None if the header is invalid."""
        if PRIORITY_HEADER not in self.headers:
            return 0
        text = self.headers[PRIORITY_HEADER].strip().lower()
        return int(text) if _INTEGER.fullmatch(text) else PRIORITY_NAMES.get(text)

    @property
    def tenant(self) -> str:
        """Who sent the request: the name in its header, or else a salted hash of its API key; empty without either."""
        if name := self.headers.get(TENANT_HEADER, "").strip():
            return name[:MAX_TENANT_CHARACTERS].lower()
        for header in KEY_HEADERS:
            if header in self.headers and (words := self.headers[header].split()):
                digest = blake2b(words[-1].encode(errors="replace"), key=_KEY_SALT, digest_size=6)
                return f"API key {digest.hexdigest()}"
        return ""

    @property
    def key_tenant(self) -> str:
        """The `owner` as the key file spells it. Tenants whose names differ only in case see separate dashboards."""
        return self.owner and self.headers.get(TENANT_HEADER, "")

    @property
    def is_application(self) -> bool:
        """Whether its API key is not an administrator's."""
        return ACCESS_HEADER in self.headers

    @property
    def allowed_models(self) -> list[str] | None:
        """The only models that its API key may use; None if it may use all."""
        names = self.headers.get(MODELS_HEADER)
        return None if names is None else [unquote(name) for name in names.split(",")]

    @property
    def is_retry(self) -> bool:
        """Whether the client says that it has sent this request before."""
        return RETRY_COUNT_HEADER in self.headers and self.retry_count > 0

    @property
    def retry_count(self) -> int:
        """How often the client says that it has sent this request before; 1 if that is not a plausible number."""
        text = self.headers.get(RETRY_COUNT_HEADER, "0")
        return int(text) if text.isdecimal() and len(text) < 10 else 1

    @property
    def calls_generation_api(self) -> bool:
        """Whether the body holds a prompt."""
        return self.has_body and (self.prompt_api is not None or self._has_prompt_route)

    @property
    def may_name_model(self) -> bool:
        """Whether there is a body in which a model could be found. That of a gRPC call may never end."""
        is_grpc = self.headers.get("content-type", "").startswith("application/grpc")
        return self.has_body and self.method not in ("GET", "CONNECT") and not (is_grpc or self._is_compressed)

    @property
    def _is_compressed(self) -> bool:
        """Whether the body has a content encoding."""
        encoding = self.headers.get("content-encoding")
        return encoding is not None and encoding.strip().lower() not in ("", "identity")

    @property
    def creates_response(self) -> bool:
        """Whether the server may store the response, for later requests to refer to."""
        return creates_response(self.method, self.target)

    @property
    def response_id(self) -> str | None:
        """The id of the stored response that the path names, as in `GET /v1/responses/ID`."""
        return response_id_in_path(self.target)


def as_integer(text: str) -> int:
    """Return a header's value as an integer, or 0 if it is not a number."""
    return int(text) if text.isdecimal() and len(text) < 10 else 0
