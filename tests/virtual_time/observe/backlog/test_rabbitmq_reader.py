"""The reader of backlogs against a mock of RabbitMQ's management API."""

import contextlib
import logging
import socket
import ssl
import threading
import traceback
from unittest.mock import Mock

import pytest
from support.backlog_reading import START, Ticks, backlog_policy
from support.eventually import PATIENCE_SECONDS
from support.management_api import PASSWORD, MockManagementApi, as_json

from lab.cluster.certificates import Authority
from lab.mocks.mock_server import Reply
from trimtab._clock import Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied
from trimtab_common.policy.base import Backlog
from trimtab_common.settings import Settings
from trimtab_controller.clients.external_redis import read_url
from trimtab_controller.observe.backlog import BacklogReader
from trimtab_controller.observe.backlog.rabbitmq import api as client
from trimtab_controller.observe.backlog.rabbitmq.address import Address

pytestmark = pytest.mark.foreground


class ManualTimers(Clock):
    """A call's time runs out only when the test says so."""

    def call_later(self, _seconds, callback):
        self.expire = callback
        return Mock()


@pytest.fixture
def api():
    with MockManagementApi() as server:
        yield server


@pytest.fixture
def timers():
    return ManualTimers()


@pytest.fixture
def reader(timers, monkeypatch):
    monkeypatch.setattr(client, "TIMEOUT_SECONDS", PATIENCE_SECONDS)
    with contextlib.closing(BacklogReader(Settings(redis_timeout_seconds=PATIENCE_SECONDS), Mock(), timers)) as reader:
        yield reader


@pytest.fixture
def url_file(api, tmp_path):
    path = tmp_path / "url"
    path.write_text(f"{api.login_url()}\n")
    return path


def create_policy(url_file, name="workers", **backlog):
    policy = backlog_policy({"broker": "rabbitmq", "urlFile": str(url_file)} | backlog)
    return policy.model_copy(update={"metadata": policy.metadata.model_copy(update={"name": name})})


@pytest.fixture
def follow(reader, url_file):
    return lambda **backlog: Ticks(reader, create_policy(url_file, **backlog))


def read_all(reader, policies):
    reader.start(policies, START)
    results = reader.results(policies, Deadline.after(PATIENCE_SECONDS))
    return [results[policy.key] for policy in policies]


def test_the_queues_add_up_and_a_worker_of_both_counts_once(api, follow):
    api.put("a", 20, 8, consumers=3)
    api.put("b", 1, 2, consumers=2)
    queue = follow(celery="a,b").read()
    assert (queue.jobs.value.depth, queue.backlog.running, queue.workers.consumers) == (21, 10, 3)


@pytest.mark.parametrize(("fields", "consumers"), [({}, None), ({"consumers": 0}, 0)], ids=["missing", "none"])
def test_missing_consumers_are_not_zero(api, follow, fields, consumers):
    api.put("tasks", **fields)
    assert follow(queue="tasks").read().workers.consumers == consumers


@pytest.mark.parametrize("empty", [{}, []], ids=["object", "list"])
def test_empty_counters_are_missing_ones(api, follow, empty):
    api.put("tasks", 3, message_stats=empty)
    assert "no message counters" in follow(queue="tasks").view().why_only_length


@pytest.mark.parametrize(("kind", "scheduled"), [("dramatiq", 7), ("queue", 0)])
def test_only_dramatiq_has_delay_queues_and_one_may_be_absent(api, follow, kind, scheduled):
    api.put("a")
    api.put("b")
    api.put("b.DQ", 3, 4)
    assert follow(**{kind: ["a", "b"]}).view().scheduled == scheduled


def test_auto_acknowledgement_gets_a_warning(api, follow):
    api.put("tasks", message_stats={"deliver_no_ack": 9})
    assert "auto-ack" in follow(queue="tasks").read().warnings["backlog acknowledgement"]


@pytest.mark.parametrize(
    ("path", "vhost"), [("", "/"), ("/", "/"), ("//", "/"), ("/%2F", "/"), ("/vision", "vision"), ("/a%20%3Fb", "a ?b")]
)
def test_the_virtual_host_and_the_name_may_have_any_character(api, follow, url_file, path, vhost):
    url_file.write_text(api.login_url(path))
    api.put("a/b?c#d%20é", 3, vhost=vhost)
    assert follow(queue="a/b?c#d%20é").view().listed == 3


def test_a_read_between_ticks_finds_waiting_tasks_and_leaves_the_flow_alone(api, reader, follow, url_file):
    api.put("tasks", 20)
    api.put("running", 0, 3)
    ticks = follow(queue="tasks")
    ticks.read()
    api.put("tasks", 15, ack=5)
    others = [create_policy(url_file, name, queue=name) for name in ("running", "missing")]
    assert reader.with_waiting_jobs([ticks.policy, *others]) == {ticks.policy.key}
    assert ticks.flow() == (0, 5)


@pytest.mark.parametrize("change", ["removed", "edited"])
def test_a_removed_or_edited_policy_starts_again(api, reader, follow, change):
    api.put("tasks", 20)
    follow(queue="tasks").read()
    if change == "removed":
        reader.retain_only(())
    assert follow(**{"celery" if change == "edited" else "queue": "tasks"}).view().flow is None


def test_a_new_password_takes_effect_in_the_next_tick(api, follow, url_file):
    api.put("tasks")
    url_file.write_text(f"http://monitor:old@{api.address}")
    ticks = follow(queue="tasks")
    assert "the tag `monitoring`" in ticks.read().problem
    url_file.write_text(api.login_url())
    assert ticks.read().problem is None


@pytest.mark.parametrize(
    ("existing", "ending"),
    [
        pytest.param([("/", "images"), ("/", "celeryev.1"), ("/", "a.DQ"), ("b", "c")], "it has images", id="name"),
        pytest.param([("a b", "tasks")], 'it is in "a b", so end the URL with /a%20b', id="virtual host"),
        pytest.param([], "start a worker once, which declares its queues", id="undeclared"),
        pytest.param([("/", f"q{number:02}") for number in range(12)], "q08, q09 and 2 more", id="many"),
    ],
)
def test_a_missing_queue_is_an_error_that_says_what_exists(api, follow, existing, ending):
    for vhost, name in existing:
        api.put(name, vhost=vhost)
    assert follow(celery="tasks").read().problem.endswith(ending)


COUNTS = {"messages_ready": 0, "messages_unacknowledged": 0}
OTHER_FORMAT = "another format; the URL must be that of the management API"


@pytest.mark.parametrize(
    ("reply", "message"),
    [
        pytest.param(as_json({"state": "running", "type": "classic"}), "has no statistics; unless", id="just declared"),
        pytest.param(as_json({"messages_ready": 0}), "has no statistics; unless", id="half of the figures"),
        pytest.param(as_json({"message_stats": {"ack": 3}, "state": "stopped"}), "check its nodes", id="node down"),
        pytest.param(as_json(COUNTS | {"state": "minority"}), "check its nodes", id="stale figures"),
        pytest.param(as_json(COUNTS | {"type": "stream"}), "is a stream", id="stream"),
        pytest.param(as_json(COUNTS | {"messages_ready": "3"}), OTHER_FORMAT, id="text for a count"),
        pytest.param(as_json(COUNTS | {"messages_ready": -1}), OTHER_FORMAT, id="negative count"),
        pytest.param(as_json(COUNTS | {"messages_ready": 10**400}), OTHER_FORMAT, id="huge count"),
        pytest.param(as_json(COUNTS | {"message_stats": [1]}), OTHER_FORMAT, id="list for the counters"),
        pytest.param(as_json([]), OTHER_FORMAT, id="list"),
        pytest.param(Reply(b"<html>"), OTHER_FORMAT, id="HTML"),
        pytest.param(Reply(b" " * (client.MAX_ANSWER_BYTES + 1)), "larger than 1 MiB", id="too large"),
        pytest.param(Reply(status=302, headers={"Location": "/elsewhere"}), "redirects the request", id="redirect"),
        pytest.param(Reply(status=403), "the tag `monitoring`", id="403"),
        pytest.param(Reply(status=404), "status 404; the URL must be that of the management API", id="404"),
        pytest.param(Reply(status=405), "status 405; the URL must be that of the management API", id="405"),
        pytest.param(Reply(PASSWORD.encode(), 503), "status 503; check that the management API", id="503"),
        pytest.param(None, "; check that the management API", id="closed connection"),
    ],
)
def test_an_unusable_answer_makes_the_backlog_unknown(api, follow, reply, message):
    api.override = lambda _: reply
    queue = follow(queue="tasks").read()
    assert queue.backlog is None
    assert queue.jobs.reason.startswith("cannot read the RabbitMQ queue tasks: ")
    assert message in queue.problem
    assert PASSWORD not in queue.problem
    assert all(call.path.startswith("/api/queues") for call in api.calls)


MALFORMED_URLS = {
    "AMQP": ("amqp://monitor:hunter2@{}//", "it holds an AMQP URL"),
    "no scheme": ("monitor:hunter2@{}", "expected http://"),
    "another scheme": ("redis://monitor:hunter2@{}", "expected http://"),
    "no credentials": ("http://{}/hunter2", "expected http://"),
    "no host": ("http://monitor:hunter2@", "expected http://"),
    "password as port": ("http://monitor:hunter2", "expected http://"),
    "slash": ("http://monitor:hunter2/x@{}", "percent-encoded"),
    "at sign and slash": ("http://monitor:x@{0}/hunter2@{0}", "percent-encoded"),
    "at sign and question mark": ("http://monitor:x@{0}?hunter2@{0}", "percent-encoded"),
    "at sign and hash": ("http://monitor:x@{0}#hunter2@{0}", "percent-encoded"),
    "bracket": ("http://monitor:[hunter2@{}", "percent-encoded"),
    "second line": ("http://monitor:x@{}/\nhunter2", "expected http://"),
    "empty": ("", "expected http://"),
}


@pytest.mark.parametrize(("url", "message"), MALFORMED_URLS.values(), ids=MALFORMED_URLS)
def test_a_malformed_url_is_neither_used_nor_shown(api, follow, url_file, url, message):
    url_file.write_text(url.format(api.address))
    problem = follow(queue="tasks").read().problem
    assert (message in problem, "hunter2" in problem, api.calls) == (True, False, [])
    with pytest.raises(ValueError, match=message) as raised:
        Address.parse(url.format(api.address))
    assert raised.value.__context__ is None


def test_a_file_that_is_not_text_leaves_no_trace_of_its_content(url_file):
    url_file.write_bytes(b"http://monitor:hunter2\xff@rabbitmq")
    with pytest.raises(Denied, match="not UTF-8") as raised:
        read_url(Backlog(celery=["celery"], urlFile=str(url_file)), "backlog")
    assert raised.value.__context__ is None
    assert "0xff" not in "".join(traceback.format_exception(raised.value))


def test_a_missing_file_asks_for_its_mount(follow, url_file):
    url_file.unlink()
    assert "mount the Secret" in follow(queue="tasks").read().problem


def test_an_amqp_url_for_the_default_broker_names_the_field_to_set(follow, url_file):
    url_file.write_text("amqp://guest:hunter2@rabbitmq//")
    problem = follow(celery="celery", broker="redis").read().problem
    assert ("set `broker: rabbitmq`" in problem, "hunter2" in problem) == (True, False)


def test_the_password_is_in_no_log_and_no_repr(api, follow, caplog):
    api.put("tasks")
    with caplog.at_level(logging.DEBUG, "urllib3"):
        follow(queue="tasks").view()
    text = caplog.text + repr(Address.parse(api.login_url()))
    assert not any(secret in text for secret in (PASSWORD, "p%40ss", api.calls[0].headers["Authorization"]))


def test_neither_a_proxy_nor_netrc_from_the_environment_is_used(api, follow, monkeypatch, tmp_path):
    api.put("tasks")
    (tmp_path / "netrc").write_text("default login other password other")
    with MockManagementApi() as proxy:
        for name, value in {"http_proxy": proxy.url, "no_proxy": "", "NETRC": str(tmp_path / "netrc")}.items():
            monkeypatch.setenv(name, value)
        assert (follow(queue="tasks").read().problem, proxy.calls) == (None, [])


@pytest.mark.parametrize(
    ("scheme", "ca_file", "message"),
    [
        pytest.param("https", "ca.crt", None, id="its CA"),
        pytest.param("https", None, "for a private CA, set caFile", id="the system's"),
        pytest.param("https", "other.crt", "certificate verify failed", id="another CA"),
        pytest.param("https", "missing.crt", "is not a file", id="missing"),
        pytest.param("https", "url", "TLS", id="no certificate"),
        pytest.param("http", "ca.crt", "must begin with https", id="without TLS"),
    ],
)
def test_only_a_trusted_server_gets_the_password(follow, url_file, tmp_path, scheme, ca_file, message):
    Authority.create(tmp_path, "other")
    Authority.create(tmp_path, "ca").issue("server", "rabbitmq", hosts=("127.0.0.1",))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    server = MockManagementApi()
    server.socket = context.wrap_socket(server.socket, server_side=True)
    server.put("tasks")
    url_file.write_text(server.login_url(scheme=scheme))
    with server:
        problem = follow(queue="tasks", caFile=ca_file and str(tmp_path / ca_file)).read().problem
    assert problem is None if message is None else message in problem
    assert len(server.calls) == (message is None)


def test_a_policy_does_not_inherit_the_ca_file_of_another(api, reader, url_file):
    api.put("tasks")
    policies = [create_policy(url_file, "a", queue="tasks", caFile="ca.crt"), create_policy(url_file, queue="tasks")]
    assert [queue.problem is None for queue in read_all(reader, policies)] == [False, True]


@pytest.mark.parametrize("start", [b"HTTP/1.1 200 OK\r\nX", b"HTTP/1.1 200 OK\r\n\r\n{"], ids=["headers", "body"])
def test_an_answer_that_trickles_is_ended_by_the_time_limit(follow, timers, url_file, start):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url_file.write_text(f"http://monitor:x@127.0.0.1:{listener.getsockname()[1]}")
        ticks = follow(queue="tasks")
        ticks.reader.start([ticks.policy], START)
        with listener.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(start)
            timers.expire()
            (queue,) = ticks.reader.results([ticks.policy], Deadline.after(PATIENCE_SECONDS / 2)).values()
    assert f"no answer within {PATIENCE_SECONDS:.1f} s" in queue.problem


def test_a_timeout_is_paid_once_for_each_broker_and_spares_what_was_read(api, reader, timers, url_file):
    api.put("first", 3)
    policies = [create_policy(url_file, name, queue=name) for name in ("first", "second", "third")]
    api.override = lambda call: as_json(api.queues["/", "first"]) if "first" in call.path else timers.expire()
    first, *others = read_all(reader, policies)
    assert (first.backlog.listed, len(api.calls)) == (3, 2)
    assert all("no answer within" in queue.problem for queue in others)


@pytest.mark.parametrize(
    ("reply", "calls"),
    [(Reply(status=401), 1), (None, 1), (Reply(status=500), 2), (as_json({}), 2)],
    ids=["refused login", "closed connection", "server error", "no statistics"],
)
def test_only_a_failure_of_the_whole_broker_skips_its_other_policies(api, reader, url_file, reply, calls):
    api.override = lambda _: reply
    queues = read_all(reader, [create_policy(url_file, name, queue=name) for name in ("a", "b")])
    assert (all(queue.problem for queue in queues), len(api.calls)) == (True, calls)


def test_a_broker_that_hangs_delays_no_other(api, reader, url_file, tmp_path):
    api.put("tasks", 3)
    release = threading.Event()
    with MockManagementApi() as hung, contextlib.ExitStack() as stack:
        stack.callback(release.set)
        hung.override = lambda _: release.wait(PATIENCE_SECONDS) and None
        (tmp_path / "hung").write_text(hung.login_url())
        stuck = create_policy(tmp_path / "hung", "stuck", queue="tasks")
        healthy = create_policy(url_file, queue="tasks")
        reader.start([stuck, healthy], START)
        assert reader.results([healthy], Deadline.after(PATIENCE_SECONDS))[healthy.key].backlog.listed == 3
        assert "no answer within the tick" in reader.results([stuck], Deadline.after(0))[stuck.key].problem
        release.set()
        reader.results([stuck], Deadline.after(PATIENCE_SECONDS))
