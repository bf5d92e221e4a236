"""One Prometheus server behind prometheus-api-client: short timeouts, bounded answers, one error tree."""

from __future__ import annotations

import math
import re
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property, lru_cache
from io import BytesIO
from traceback import clear_frames
from typing import Any, TypeVar
from urllib.parse import quote_plus

import requests
from prometheus_api_client import PrometheusConnect
from requests.adapters import HTTPAdapter
from requests.auth import HTTPBasicAuth

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.clients.http_limits import Limits, close_connections, failure, refusal, track_connections
from trimtab_controller.errors import ConfigError, Denied, DependencyError, Rejected, TimedOut, TrimtabError
from trimtab_controller.observe.prometheus_response import Answer, Labels, LabelSets, parsed, vector
from trimtab_controller.settings import Settings, Url, bare, read_secret
from trimtab_controller.terminal import printable

SYSTEM = "Prometheus"
BODY_MAX_BYTES = 4 << 20
"""20,000 series. Read, it takes up to thirty times as much of the manifest's 256 MiB."""
NOCACHE_RETRY_SECONDS = 3600.0
"""How long `nocache` is omitted after a store rejected it. Each new attempt costs such a store one rejected call."""
_READING = threading.Lock()
"""One answer is read at a time: however many servers there are, only one may need that much."""
_LABEL = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")
A = TypeVar("A")
R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class ScrapeTarget:
    """What Prometheus scrapes. `error` is how the last scrape failed; empty when it did not."""

    labels: Mapping[str, str]
    error: str


class _BadRequest(Rejected):
    """An HTTP 400 response."""

    def __init__(self, system: str, message: str, *, mentions_nocache: bool = False) -> None:
        super().__init__(system, message)
        self.mentions_nocache = mentions_nocache


class _Response(requests.Response):
    """A response whose JSON is parsed once, by the fast parser, for both prometheus-api-client and this module."""

    @cached_property
    def _document(self) -> Any:
        return parsed(self.content)

    def json(self, **_options: Any) -> Any:
        return self._document


class _Adapter(HTTPAdapter):
    """A transport adapter that enforces the active `Limits`, with or without a proxy."""

    def init_poolmanager(self, *args: Any, **options: Any) -> None:
        super().init_poolmanager(*args, **options)
        track_connections(self.poolmanager)

    def proxy_manager_for(self, *args: Any, **options: Any) -> Any:
        manager = super().proxy_manager_for(*args, **options)
        track_connections(manager)
        return manager

    def build_response(self, req: requests.PreparedRequest, resp: Any) -> requests.Response:
        response = _Response()
        response.raw = BytesIO(Limits.active().read(resp))
        response.status_code = resp.status
        response.headers.update(resp.headers)
        response.url = req.url or ""
        response.request = req
        return response

    def close(self) -> None:
        for manager in (self.poolmanager, *self.proxy_manager.values()):
            close_connections(manager)


class _Session(requests.Session):
    """Remembers the last answer: the library gives its result alone, and neither its status nor what the server warns of."""

    answer: requests.Response | None = None

    def prepare_request(self, request: requests.Request) -> requests.PreparedRequest:
        # The library would go through a long query twice more, letter by letter.
        params, request.params = request.params, {}
        prepared = super().prepare_request(request)
        if params:
            prepared.url = (
                f"{prepared.url}?{'&'.join(f'{name}={_quoted(str(value))}' for name, value in params.items())}"
            )
        return prepared

    def request(self, *args: Any, **options: Any) -> requests.Response:
        self.answer = None
        with _others_read():
            # Following a redirect would hand credentials on, and a login page is no metric.
            self.answer = super().request(*args, **options | {"allow_redirects": False})
        return self.answer


_quoted = lru_cache(maxsize=1024)(quote_plus)


@contextmanager
def _others_read() -> Iterator[None]:
    """Lets others read their answers while this one is on its way."""
    _READING.release()
    try:
        yield
    finally:
        _READING.acquire()


class PrometheusServer:
    """One server, asked by one thread at a time. Each question raises a `DependencyError`, whose message names no credential.

    Args:
        url: its base URL.
        settings: timeouts and credentials. Credentials go to `settings.prometheus_url` and nowhere else; CA
            certificates are no secret and hold for every server.
    """

    def __init__(self, url: str, settings: Settings, clock: Clock = SYSTEM_CLOCK) -> None:
        self.clock = clock
        self.url = Url(url).rstrip("/")
        self._settings = settings
        self._own = self.url == settings.prometheus_url.rstrip("/")
        self._accepts_nocache = False
        self._omit_nocache_until = -math.inf
        self._session = session = _Session()
        # The environment's proxies and certificates are looked up once, not for each query; a .netrc is not asked.
        around = session.merge_environment_settings(self.url, {}, None, settings.prometheus_ca_file or True, None)
        session.proxies, session.verify, session.trust_env = around["proxies"], around["verify"], False
        if self._own and settings.prometheus_cert_file:
            key = settings.prometheus_key_file
            session.cert = (settings.prometheus_cert_file, key) if key else settings.prometheus_cert_file
        session.headers["Accept-Encoding"] = "identity"
        if self._own and settings.prometheus_tenant:
            session.headers["X-Scope-OrgID"] = settings.prometheus_tenant
        self._connect = PrometheusConnect(self.url, session=session, timeout=settings.prometheus_timeout_seconds)
        # The library's adapter retries, which is left to the next tick. requests normalises URLs before it picks an
        # adapter, so one that is mounted on the URL as configured could be bypassed.
        session.adapters.clear()
        for scheme in ("http://", "https://"):
            session.mount(scheme, _Adapter())

    def begin(self) -> None:
        """Read the credentials anew, once a tick.

        Raises:
            Denied: a file with a credential cannot be read.
        """
        settings = self._settings
        secrets, path = settings.prometheus_url.secrets, settings.prometheus_password_file
        username = settings.prometheus_username or secrets.get("username", "")
        try:
            if self._own and settings.prometheus_token_file:
                token = read_secret(settings.prometheus_token_file, "prometheus_token_file")
                self._session.headers["Authorization"] = f"Bearer {token}"
            elif self._own and username:
                password = read_secret(path, "prometheus_password_file") if path else secrets.get("password", "")
                self._connect.auth = HTTPBasicAuth(username.encode(), password.encode())
        except ConfigError as error:
            raise Denied(SYSTEM, str(error)) from error

    def ask(self, query: str, at: float, deadline: Deadline) -> Answer[Labels]:
        """The instant vector of `query` at the instant `at`, seconds since the epoch. A scalar has no labels."""
        return self.read(query, at, deadline, LabelSets(lambda labels: labels))

    def read(self, query: str, at: float, deadline: Deadline, labels: LabelSets[R]) -> Answer[R]:
        """The same, with what is made of each label set."""
        seconds = deadline.cap(self._settings.prometheus_timeout_seconds)

        def query_once(options: Mapping[str, str], timeout: float) -> Answer[R]:
            params = {"time": f"{at:.3f}", **options}
            return self._answer(labels, self._connect.custom_query(query, params, timeout), self._document())

        return self._evaluate(query_once, seconds)

    def range(
        self, query: str, since: float, until: float, step: float, deadline: Deadline
    ) -> tuple[tuple[float, float], ...]:
        """What a query of one series was from `since` to `until`: (instant, value), each `step` seconds; gaps are left out.

        `Rejected` also when it asks for more than the server allows.
        """
        seconds = deadline.remaining_seconds()
        begin, end = (datetime.fromtimestamp(at, UTC) for at in (since, until))

        def query_once(options: Mapping[str, str], timeout: float) -> tuple[tuple[float, float], ...]:
            series = self._connect.custom_query_range(query, begin, end, f"{step:.0f}", dict(options), timeout)
            return _points(series, self._document())

        return self._evaluate(query_once, seconds)

    def labels(self, series: str, at: float, deadline: Deadline) -> tuple[str, ...]:
        """The names of the labels that the series of a selector have had in the last five minutes."""
        params = {"match[]": series, "start": f"{at - 300:.3f}", "end": f"{at:.3f}"}
        seconds = deadline.cap(self._settings.prometheus_timeout_seconds)
        return self._asked(lambda: _names(self._connect.get_label_names(params)), seconds)

    def targets(self, deadline: Deadline) -> tuple[ScrapeTarget, ...]:
        """All that this server scrapes; `NotFound` where it scrapes nothing itself."""
        seconds = deadline.cap(self._settings.prometheus_timeout_seconds)
        return self._asked(lambda: _targets(self._connect.get_targets("active")), seconds)

    def close(self) -> None:
        """Close the connections."""
        self._connect.close()

    def _evaluate(self, query_once: Callable[[Mapping[str, str], float], A], seconds: float) -> A:
        """Run an instant or range query, with `nocache` unless the store rejects that parameter.

        Without `nocache`, VictoriaMetrics returns data that is 30 s old, and behind a proxy it cannot be recognised.
        Most other stores ignore the parameter, but Google's managed Prometheus answers 400.
        """
        deadline = Deadline.after(seconds, self.clock)

        def attempt(timeout: float, **options: str) -> A:
            options["timeout"] = _a_little_less(timeout)
            return self._asked(lambda: query_once(options, timeout), timeout)

        if self.clock.monotonic() < self._omit_nocache_until:
            return attempt(seconds)
        try:
            result = attempt(seconds, nocache="1")
        except _BadRequest as error:
            may_be_the_cause = not self._accepts_nocache and "parse error" not in error.message
            if not (error.mentions_nocache or may_be_the_cause):
                raise
        else:
            self._accepts_nocache = True
            return result
        result = attempt(deadline.cap(seconds))
        self._accepts_nocache = False
        self._omit_nocache_until = self.clock.monotonic() + NOCACHE_RETRY_SECONDS
        return result

    def _asked(self, call: Callable[[], A], seconds: float) -> A:
        """The call, within the limits of time and size, and with our own errors."""
        with _READING, Limits(seconds, BODY_MAX_BYTES, self.clock) as limits:
            try:
                return call()
            except Exception as error:  # whatever it is, it is this server's answer that made it
                # An error that is kept keeps its frames, and these the answer.
                clear_frames(error.__traceback__)
                if isinstance(error, TrimtabError):
                    raise
                raise self._explained(error, limits) from error
            finally:
                self._session.answer = None

    def _answer(self, labels: LabelSets[R], result: Any, said: Mapping[str, Any]) -> Answer[R]:
        kind = said["data"]["resultType"]
        # Also remarks on the query stand there, such as that a counter's name has no `_total`.
        every = (str(warning) for warning in said.get("warnings") or ())
        warnings = tuple(printable(text) for text in every if not text.startswith(("PromQL info:", "PromQL warning:")))
        if said.get("isPartial") is True:
            warnings += ("a part of the VictoriaMetrics cluster did not answer",)
        if kind == "scalar":
            return Answer((labels.of({}),), (float(result[1]),), warnings)
        if kind != "vector":
            raise Rejected(SYSTEM, f"the query returns a {kind}; it must return an instant vector")
        assert self._session.answer is not None  # noqa: S101  the result was in it
        return Answer(*vector(result, self._session.answer.content, labels), warnings)

    def _document(self) -> dict[str, Any]:
        """The JSON of the last answer, for what it says beside its result; empty when it is none."""
        try:
            document = None if self._session.answer is None else self._session.answer.json()
        except ValueError:
            return {}
        return document if isinstance(document, dict) else {}

    def _explained(self, error: Exception, limits: Limits) -> DependencyError:
        if self._session.answer is not None:
            return self._refused(self._session.answer, f"the answer is not Prometheus' ({type(error).__name__})")
        if isinstance(error, requests.exceptions.InvalidURL | requests.exceptions.MissingSchema):
            return self._error(Rejected, "this is no URL")
        return failure(SYSTEM, self.url, error, limits)

    def _refused(self, answer: requests.Response, otherwise: str) -> DependencyError:
        if answer.is_redirect:
            where = bare(answer.headers["location"])
            return self._error(Rejected, f"redirects to {where}; give the address it redirects to")
        document, body = self._document(), answer.content.lstrip()
        plain = "" if body.startswith((b"<", b"{")) else body[:300].decode(errors="replace")
        detail = document.get("error", plain)
        if isinstance(detail, dict):  # the error format of Google's APIs
            detail = detail.get("message", detail)
        reason = " ".join(str(detail).split())[:300]
        if answer.status_code != requests.codes.ok:
            late = answer.status_code >= requests.codes.server_error and "timed out" in reason
            leaf = TimedOut if late else refusal(answer.status_code)
            message = f"HTTP {answer.status_code}{': ' + reason if reason else ''}"
            if answer.status_code == requests.codes.bad_request:
                return _BadRequest(SYSTEM, f"{self.url}: {message}", mentions_nocache=b"nocache" in body)
            return self._error(leaf, message)
        if "status" not in document:
            return self._error(Rejected, "the answer is no JSON of Prometheus; is this its URL?")
        return self._error(Rejected, otherwise if document["status"] == "success" else reason or "the query failed")

    def _error(self, leaf: type[DependencyError], message: str) -> DependencyError:
        return leaf(SYSTEM, f"{self.url}: {message}")


def _a_little_less(seconds: float) -> str:
    """When the server gives up itself, so that it can say so."""
    return f"{max(1, round(seconds * 900))}ms"


def _points(series: Any, document: Mapping[str, Any]) -> tuple[tuple[float, float], ...]:
    if warnings := [text for text in document.get("warnings") or () if not text.startswith("PromQL")]:
        raise Rejected(SYSTEM, f"partial answer: {printable('; '.join(map(str, warnings)))}")
    if len(series) > 1:
        raise Rejected(SYSTEM, f"{len(series)} series where one was asked for")
    return tuple((float(at), float(value)) for element in series for at, value in element["values"])


def _names(names: Any) -> tuple[str, ...]:
    # They come to stand in queries.
    return tuple(name for name in names if isinstance(name, str) and _LABEL.fullmatch(name))


def _targets(targets: Any) -> tuple[ScrapeTarget, ...]:
    return tuple(
        ScrapeTarget(dict(t["labels"]), printable(str(t.get("lastError", "")))[:300]) for t in targets["activeTargets"]
    )
