"""A read-only client of RabbitMQ's management API. It follows no redirect, and uses no proxy."""

from http import HTTPStatus
from typing import Annotated, NamedTuple
from urllib.parse import quote

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError
from urllib3 import PoolManager
from urllib3.exceptions import HTTPError

from trimtab._clock import Clock
from trimtab_common.errors import Denied, DependencyError, Rejected, Unreachable
from trimtab_common.http_limits import CallLimits, close_connections, track_connections, translate_http_error
from trimtab_controller.observe.backlog.rabbitmq.address import Address

SYSTEM = "RabbitMQ"
TIMEOUT_SECONDS = 3.0
"""The limit for one whole answer. Longer tolerates a busy broker, and lets one that hangs prolong each tick."""
MAX_ANSWER_BYTES = 1 << 20
MAX_SEARCHED_QUEUES = 500
"""The API's largest page."""
MAX_NAMED_QUEUES = 10
_COLUMNS = (
    "name,type,state,consumers,messages_ready,messages_unacknowledged,"
    "message_stats.publish,message_stats.ack,message_stats.deliver_no_ack,message_stats.get_no_ack"
)
_UNAVAILABLE_STATES = frozenset({"down", "stopped", "crashed", "minority"})
_INTERNAL_PREFIXES = ("celeryev.", "celery_delayed_", "amq.")
_INTERNAL_SUFFIXES = (".pidbox", ".DQ", ".XQ")

Count = Annotated[int, Field(ge=0, lt=1 << 63)]


class _Answer(BaseModel):
    model_config = ConfigDict(frozen=True, strict=True)


class Counters(_Answer):
    """A queue's totals. Each appears with its first event, and restarts with the queue's node."""

    publish: Count = 0
    ack: Count = 0
    deliver_no_ack: Count = 0
    get_no_ack: Count = 0

    @property
    def auto_acknowledged(self) -> int:
        """The messages that RabbitMQ has removed on delivery."""
        return self.deliver_no_ack + self.get_no_ack

    @property
    def settled(self) -> int:
        """The messages that have left the queue through a consumer."""
        return self.ack + self.auto_acknowledged


class _Queue(_Answer):
    type: str = ""
    state: str = "running"
    consumers: Count | None = None
    messages_ready: Count | None = None
    messages_unacknowledged: Count | None = None
    message_stats: Annotated[Counters | None, BeforeValidator(lambda value: value or None)] = None


class _Location(_Answer):
    name: str
    vhost: str


class _Page(_Answer):
    items: list[_Location]


class Figures(NamedTuple):
    """What the API shows of one queue.

    Args:
        counters: None for a queue that has not been used since its node started, or if the broker keeps none.
    """

    ready: int
    unacknowledged: int
    counters: Counters | None
    consumers: int | None

    @property
    def messages(self) -> int:
        """All messages in the queue."""
        return self.ready + self.unacknowledged


class ManagementApi:
    """One virtual host of one broker. Its methods raise `DependencyError`."""

    def __init__(self, address: Address, ca_file: str | None, clock: Clock) -> None:
        self.address = address
        self._clock = clock
        self._pools = PoolManager(ca_certs=ca_file)
        track_connections(self._pools)

    def read_queue(self, name: str) -> Figures | None:
        """Return a queue's figures; None if it does not exist."""
        queue = self._get(f"queues/{_escape(self.address.vhost)}/{_escape(name)}?columns={_COLUMNS}", _Queue)
        if queue is None:
            return None
        if queue.type == "stream":
            raise Rejected(SYSTEM, f"{name} is a stream, whose length includes consumed messages; use a queue")
        if queue.state in _UNAVAILABLE_STATES:
            raise Rejected(SYSTEM, f'{name} has no statistics in the state "{queue.state}"; check its nodes')
        # Read as 0, missing figures would stop the workers.
        if queue.messages_ready is None or queue.messages_unacknowledged is None:
            fix = "unless the queue is only seconds old, set management_agent.disable_metrics_collector to false"
            raise Rejected(SYSTEM, f"{name} has no statistics; {fix}")
        return Figures(queue.messages_ready, queue.messages_unacknowledged, queue.message_stats, queue.consumers)

    def explain_missing(self, name: str) -> str:
        """Return where a missing queue is, or else which queues exist."""
        page = self._get(f"queues?page=1&page_size={MAX_SEARCHED_QUEUES}&columns=name,vhost", _Page)
        if page is None:
            raise self._not_the_api("answers with status 404")
        vhost = self.address.vhost
        missing = f'the virtual host "{vhost}" has no queue {name}'
        if other := next((each.vhost for each in page.items if each.name == name and each.vhost != vhost), None):
            return f'{missing}; it is in "{other}", so end the URL with /{_escape(other)}'
        names = sorted(each.name for each in page.items if each.vhost == vhost and not _is_internal(each.name))
        if not names:
            return f"{missing}; check the end of the URL, or start a worker once, which declares its queues"
        more = f" and {len(names) - MAX_NAMED_QUEUES} more" if len(names) > MAX_NAMED_QUEUES else ""
        return f"{missing}; it has {', '.join(names[:MAX_NAMED_QUEUES])}{more}"

    def close(self) -> None:
        """Close the idle connections."""
        close_connections(self._pools)

    def _get[Answer: _Answer](self, path: str, shape: type[Answer]) -> Answer | None:
        """Return the answer to a request; None for a 404."""
        status, body = self._request(path)
        if status == HTTPStatus.NOT_FOUND:
            return None
        if status != HTTPStatus.OK:
            raise self._translate_status(status)
        try:
            return shape.model_validate_json(body)
        except ValidationError:
            raise self._not_the_api("sends an answer of another format") from None

    def _request(self, path: str) -> tuple[int, bytes]:
        """Return the status and the body of a GET."""
        with CallLimits(TIMEOUT_SECONDS, MAX_ANSWER_BYTES, self._clock) as limits:
            try:
                response = self._pools.request(
                    "GET",
                    f"{self.address.origin}/api/{path}",
                    headers={"Authorization": self.address.authorization, "Accept": "application/json"},
                    timeout=TIMEOUT_SECONDS,
                    retries=False,
                    redirect=False,
                    preload_content=False,
                )
                return response.status, limits.read(response)
            except (HTTPError, OSError) as error:
                raise translate_http_error(SYSTEM, self.address.origin, error, limits) from error

    def _translate_status(self, status: int) -> DependencyError:
        origin = self.address.origin
        if status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
            needs = f'the tag `monitoring`, and permissions on the virtual host "{self.address.vhost}", even empty ones'
            return Denied(SYSTEM, f"{origin} refuses the user or the password; the user needs {needs}")
        if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST:
            return Rejected(SYSTEM, f"{origin} redirects the request; give the final address, perhaps with https")
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS:
            return Unreachable(SYSTEM, f"{origin} answers with status {status}", server_answered=True)
        return self._not_the_api(f"answers with status {status}")

    def _not_the_api(self, symptom: str) -> Rejected:
        fix = "the URL must be that of the management API, usually on port 15672"
        return Rejected(SYSTEM, f"{self.address.origin} {symptom}; {fix}")


def _escape(segment: str) -> str:
    return quote(segment, safe="")


def _is_internal(name: str) -> bool:
    """Return whether a framework or the broker has declared a queue for its own use."""
    return name.startswith(_INTERNAL_PREFIXES) or name.endswith(_INTERNAL_SUFFIXES)
