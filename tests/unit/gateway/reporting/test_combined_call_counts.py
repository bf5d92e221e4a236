"""The meter counts the members of a call as requests, and its time once."""

from dataclasses import replace

import pytest
from support.played_envoy import PlayedEnvoy

from trimtab.contract import GatewaySettings
from trimtab_gateway.reporting.call_times import CallTiming
from trimtab_gateway.request.headers import Request

REQUEST = Request({":method": "POST", ":path": "/v1/embeddings"}, has_body=True)


class Gateway:
    def __init__(self, clock):
        self.clock = clock
        self.service = PlayedEnvoy(clock).add("http", [1], settings=GatewaySettings(response_seconds=4.0))
        self.meter = self.service.hold_queue.meter
        self.meter.is_enabled = True
        self.arrived_at = {}

    def arrive(self, keys):
        for key in keys:
            self.arrived_at[key] = self.clock.monotonic()
            self.meter.record_arrival(key, replace(REQUEST))

    def start(self, leader, riders=""):
        request = replace(REQUEST)
        self.assignment = self.service.scheduler.assign(request, {})
        self.meter.record_start(leader, request, self.assignment)
        if riders:
            self.meter.record_call_start(leader, riders)

    def answer(self, leader, riders="", *, seconds=2.0, status=200):
        self.clock.advance(seconds)
        self.assignment.on_response(status, "", 1)
        self.assignment.finish()
        if riders:
            self.meter.record_call_end(leader, riders, CallTiming(seconds, 1 + len(riders)) if status == 200 else None)

    def end(self, keys):
        for key in keys:
            self.meter.record_end(key, self.arrived_at[key], self.clock.monotonic())

    def report(self):
        return self.meter.take_report(self.clock.monotonic())


@pytest.fixture
def gateway(clock):
    return Gateway(clock)


def test_each_member_completes_and_is_late_by_its_own_arrival(gateway):
    gateway.arrive("a")
    gateway.clock.advance(3.0)
    gateway.arrive("bc")
    gateway.start("a", "bc")
    gateway.answer("a", "bc")
    gateway.end("abc")
    report, counts = gateway.report()
    seconds = {"busy_seconds": 2, "completed_seconds": 2, "response_seconds": 9}
    assert counts == pytest.approx({"arrivals": 3, "completions": 3, "late": 1, "riders": 2, **seconds})
    (server,) = report.servers.values()
    assert server.recent.riders / server.recent.finished == pytest.approx(2 / 3)


def test_riders_wait_again_only_after_a_failure_which_no_client_sees(gateway):
    gateway.arrive("abc")
    gateway.start("a", "bc")
    report, _ = gateway.report()
    assert (report.waiting, report.riders, [server.requests for server in report.servers.values()]) == (0, 2, [1])
    gateway.answer("a", "bc", status=400)
    report, counts = gateway.report()
    assert (report.waiting, counts) == (3, {"busy_seconds": 2})


@pytest.mark.parametrize(("status", "waiting", "completions"), [(200, 0, 2), (400, 2, 0)], ids=["success", "failure"])
def test_a_rider_whose_client_leaves_ends_once(gateway, status, waiting, completions):
    gateway.arrive("abc")
    gateway.start("a", "bc")
    gateway.end("b")
    gateway.answer("a", "bc", status=status)
    gateway.end("ac" if status == 200 else "")
    report, counts = gateway.report()
    assert (report.waiting, counts["failures"], counts.get("completions", 0)) == (waiting, 1, completions)


def test_calls_that_go_alone_despite_a_queue_lower_the_shareable_time(gateway):
    def shareable_seconds(*, has_queue):
        gateway.arrive("z" if has_queue else "")
        for members in ("abcdefgh", "a", "a", "a") * 10:
            gateway.arrive(members)
            gateway.start("a", members[1:])
            gateway.answer("a", members[1:])
            gateway.end(members)
        return gateway.report()[1]["shareable_seconds"]

    shareable_seconds(has_queue=False)
    assert shareable_seconds(has_queue=False) > 1.2 * shareable_seconds(has_queue=True) > 0.0


def test_the_checks_of_a_call_are_busy_time_but_no_part_of_its_requests_duration(gateway):
    gateway.arrive("ab")
    gateway.start("a", "b")
    gateway.clock.advance(3.0)
    gateway.answer("a", "b", seconds=1.0)
    gateway.end("ab")
    _, counts = gateway.report()
    assert (counts["completed_seconds"], counts["busy_seconds"]) == (1.0, 4.0)
