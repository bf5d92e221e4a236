"""The running gateway's timeouts, on real loopback sockets in virtual time.

Time stands still while a test awaits bytes, so a slow machine cannot make a timeout fire.
"""

import asyncio
import signal
import socket
import ssl
from contextlib import ExitStack, suppress
from datetime import timedelta

import pytest
from cryptography import x509

from lab.clients.http2 import encode_request_headers, grpc_message
from lab.clock import VirtualEventLoop
from trimtab.balancer.shared_state import SharedState
from trimtab.contract import ranking_document
from trimtab_gateway.envoy.body_modes import FULL_DUPLEX_STREAMED
from trimtab_gateway.envoy.protos import ProcessingRequest
from trimtab_gateway.grpc import listener
from trimtab_gateway.grpc.frames import FRAME_HEADER, PREFACE, Flag, FrameKind, frame
from trimtab_gateway.grpc.tls import Certificate
from trimtab_gateway.server import serve
from trimtab_gateway.services.policy_services import Sources
from trimtab_gateway.services.service import Shared
from trimtab_gateway.stages.ext_proc import PATH

POLICY = "models/llm"
STREAMED_BODIES = {"request_body_mode": FULL_DUPLEX_STREAMED, "response_body_mode": FULL_DUPLEX_STREAMED}
MARGIN_SECONDS = 0.001
"""The server polls every 0.2 s, which is inexact in floating point, so check just before and after each limit."""


class Client:
    """One TCP connection to the gateway."""

    def __init__(self, connection):
        self.socket = connection

    async def greet(self):
        """Exchange the HTTP/2 preface and settings."""
        self.socket.sendall(PREFACE + frame(FrameKind.SETTINGS, 0, 0))
        await self.receive(FrameKind.SETTINGS)
        await self.drain()

    async def start_request(self, **fields):
        """Send the headers of a request, and return the first reply."""
        message = grpc_message(ProcessingRequest(request_headers={}, **fields).SerializeToString())
        self.socket.sendall(
            frame(FrameKind.HEADERS, Flag.END_HEADERS, 1, encode_request_headers(PATH))
            + frame(FrameKind.DATA, 0, 1, message)
        )
        return await self.receive(FrameKind.DATA)

    async def receive(self, kind):
        """Return the payload of the next frame of this kind."""
        while True:
            received_kind, payload = await self._read_frame()
            if received_kind == kind:
                return payload

    async def drain(self):
        """Return the data that the gateway has sent so far, using a ping as the end marker."""
        self.socket.sendall(frame(FrameKind.PING, 0, 0, b"drained?"))
        data = b""
        while (received := await self._read_frame()) != (FrameKind.PING, b"drained?"):
            kind, payload = received
            if kind == FrameKind.DATA:
                data += payload
        return data

    async def _read_frame(self):
        head, _, _ = FRAME_HEADER.unpack(await self._read(FRAME_HEADER.size))
        return head & 0xFF, await self._read(head >> 8)

    async def _read(self, size):
        data = b""
        while len(data) < size:
            chunk = await asyncio.get_running_loop().sock_recv(self.socket, size - len(data))
            assert chunk, "the gateway closed the connection"
            data += chunk
        return data


class Gateway:
    """`serve` on a virtual event loop, for a service that is scaled to zero unless it has `fallback` servers."""

    def __init__(self, clock, runner, stack):
        self._clock = clock
        self._runner = runner
        self._stack = stack
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.accepted = {}
        """The gateway's end of each connection, by the client's address."""
        self.task = None

    def start(self, fallback=(), certificate=None, **options):
        balancer = SharedState(POLICY, clock=self._clock)
        now = self._clock.time()
        ranking = ranking_document(
            policy=POLICY, seq=1, published_at=now, valid_for=3600, limit=None, panic=False, endpoints=[], asleep=True
        )
        if not fallback:
            assert balancer._ranking_cache.offer(ranking, now)
        sources = Sources([POLICY], [], connect=lambda _: None, create_state=lambda *_: balancer)
        shared = Shared(clock=self._clock, fallback=fallback, **options)
        self.task = self._runner.get_loop().create_task(serve(sources, shared, "127.0.0.1:0", certificate))

    def run(self, coroutine):
        return self._runner.run(coroutine)

    def run_until(self, condition):
        """Run the event loop while the time stands still."""

        async def spin():
            while not condition():  # noqa: ASYNC110 - the gateway has no event to wait for
                await asyncio.sleep(0)

        self.run(spin())

    def advance_to(self, elapsed_seconds):
        self.run(self._runner.get_loop().advance(elapsed_seconds - self._clock.elapsed))

    def connect(self):
        connection = self._stack.enter_context(socket.create_connection(self.listener.getsockname()))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setblocking(False)
        self.run_until(lambda: connection.getsockname() in self.accepted)
        return Client(connection)

    def has_closed(self, client):
        return self.accepted[client.socket.getsockname()].fileno() == -1

    def stop(self):
        while not self.task.done():
            signal.raise_signal(signal.SIGTERM)
            self.advance_to(self._clock.elapsed + 1)
        self.advance_to(self._clock.elapsed + 60)  # ends what is left of unfinished handshakes
        self.task.result()


@pytest.fixture
def gateway(clock, monkeypatch):
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock, auto_advance=False)))
        gateway = Gateway(clock, runner, stack)
        enter = listener.Listener._set_up_connection

        def record_and_enter(self, peer):
            gateway.accepted[peer.getpeername()] = peer
            return enter(self, peer)

        monkeypatch.setattr(listener, "bind_sockets", lambda *_: [gateway.listener])
        monkeypatch.setattr(listener.Listener, "_set_up_connection", record_and_enter)
        yield gateway
        gateway.stop()


def assert_closed_at(gateway, client, seconds):
    gateway.advance_to(seconds - MARGIN_SECONDS)
    assert not gateway.has_closed(client)
    gateway.advance_to(seconds + MARGIN_SECONDS)
    assert gateway.has_closed(client)


def test_a_held_request_is_refused_at_the_first_poll_after_the_configured_wait(gateway):
    gateway.start(wait_seconds=30.1)
    client = gateway.connect()
    gateway.run(client.greet())
    gateway.run(client.start_request())
    gateway.advance_to(30.2 - MARGIN_SECONDS)
    assert gateway.run(client.drain()) == b""
    gateway.advance_to(30.2 + MARGIN_SECONDS)
    assert b"the model is starting; try again in 10 s" in gateway.run(client.drain())


def test_a_plaintext_client_that_sends_nothing_is_disconnected_after_eleven_seconds(gateway):
    gateway.start()
    assert_closed_at(gateway, gateway.connect(), 11)


def test_a_client_that_sends_nothing_to_a_tls_port_is_disconnected_after_ten_seconds(gateway):
    gateway.start(certificate=Certificate())
    assert_closed_at(gateway, gateway.connect(), 10)


def test_a_stalled_tls_handshake_is_aborted_after_ten_seconds(gateway, monkeypatch):
    certificate = Certificate()
    context = certificate.context()
    handshakes = []
    monkeypatch.setattr(certificate, "context", lambda: handshakes.append(context) or context)
    gateway.start(certificate=certificate)
    client = gateway.connect()
    gateway.advance_to(3)
    client.socket.sendall(listener.TLS_HANDSHAKE_BYTE)
    gateway.run_until(lambda: handshakes)
    assert_closed_at(gateway, client, 13)


def test_an_idle_connection_is_sent_goaway_and_closed_after_611_seconds(gateway):
    gateway.start()
    client = gateway.connect()
    gateway.run(client.greet())
    assert_closed_at(gateway, client, 611)
    gateway.run(client.receive(FrameKind.GOAWAY))


def open_request(gateway, protocol_config):
    client = gateway.connect()
    gateway.run(client.greet())
    gateway.run(client.start_request(protocol_config=protocol_config))
    return client


def terminate(gateway, client):
    signal.raise_signal(signal.SIGTERM)
    gateway.run(client.receive(FrameKind.GOAWAY))


def test_sigterm_gives_requests_of_a_proxy_that_sends_no_bodies_three_seconds(gateway):
    gateway.start()
    client = open_request(gateway, {})
    terminate(gateway, client)
    assert_closed_at(gateway, client, 3)
    gateway.advance_to(3.1)
    assert gateway.task.done()


def test_sigterm_waits_for_a_response_that_streams_through_the_picker(gateway):
    gateway.start(fallback=["http://10.0.0.1:8000"])
    client = open_request(gateway, STREAMED_BODIES)
    terminate(gateway, client)
    client.socket.sendall(frame(FrameKind.PING, Flag.ACK, 0, b"leaving!"))
    gateway.advance_to(300)
    chunk = grpc_message(ProcessingRequest(response_body={"body": b"last token"}).SerializeToString())
    client.socket.sendall(frame(FrameKind.DATA, Flag.END_STREAM, 1, chunk))
    assert b"last token" in gateway.run(client.receive(FrameKind.DATA))
    gateway.advance_to(300.1)
    assert gateway.task.done()


def test_a_second_signal_interrupts_the_drain(gateway):
    gateway.start(fallback=["http://10.0.0.1:8000"])
    client = open_request(gateway, STREAMED_BODIES)
    terminate(gateway, client)
    signal.raise_signal(signal.SIGINT)
    gateway.run_until(gateway.task.done)
    assert gateway.has_closed(client)


def test_a_request_that_waits_for_a_cold_start_gets_503_twenty_seconds_after_sigterm(gateway):
    gateway.start()
    client = open_request(gateway, STREAMED_BODIES)
    terminate(gateway, client)
    gateway.advance_to(19.9)
    assert gateway.run(client.drain()) == b""
    gateway.advance_to(20.1)
    assert b"retry-after" in gateway.run(client.drain())


def test_a_busy_connection_is_sent_goaway_after_a_minute_and_stays_open(gateway):
    gateway.start()
    client = open_request(gateway, STREAMED_BODIES)
    gateway.advance_to(60.1)
    gateway.run(client.receive(FrameKind.GOAWAY))
    client.socket.sendall(frame(FrameKind.PING, Flag.ACK, 0, b"leaving!"))
    gateway.advance_to(120)
    assert not gateway.has_closed(client)


def test_a_generated_certificate_is_valid_from_yesterday_for_ten_years(clock):
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = Certificate(clock=clock).context().wrap_bio(to_server, to_client, server_side=True)
    client = ssl._create_unverified_context().wrap_bio(to_client, to_server)
    for side in (client, server, client):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    presented = x509.load_der_x509_certificate(client.getpeercert(binary_form=True))
    assert presented.not_valid_before_utc == clock.now() - timedelta(days=1)
    assert presented.not_valid_after_utc == clock.now() + timedelta(days=3650)
