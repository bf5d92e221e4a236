"""Stored jobs on servers that swap models, through the real forwarder and the hold queue, from a cold start."""

import pytest

from lab.models.servers.calls import Call
from lab.simulations.gateway.scripted import play_stored
from lab.simulations.swaps.workloads import swapping_fleet

JOBS = 240


@pytest.mark.parametrize(
    ("servers", "held_models", "slots", "is_stated", "seconds"),
    [
        pytest.param(1, 1, 1, True, 1.0, id="one server", marks=pytest.mark.slow),
        pytest.param(3, 1, 1, True, 1.0, id="three servers", marks=pytest.mark.slow),
        pytest.param(2, 2, 1, True, 1.0, id="two models each", marks=pytest.mark.slow),
        pytest.param(2, 1, 1, False, 1.0, id="no stated slots", marks=pytest.mark.slow),
        pytest.param(2, 1, 1, True, 0.1, id="short jobs"),
        pytest.param(2, 1, 4, False, 1.0, id="four learned slots", marks=pytest.mark.slow),
        pytest.param(2, 1, 4, True, 1.0, id="four stated slots", marks=pytest.mark.slow),
    ],
)
def test_jobs_that_alternate_between_five_models_rarely_need_a_load(servers, held_models, slots, is_stated, seconds):
    calls = [Call(seconds=seconds * (0.7 + n % 7 / 10), model="abcde"[n % 5]) for n in range(JOBS)]
    flags = [f"--slots={slots}"] if is_stated else []
    run = play_stored(swapping_fleet(servers, held_models, 3 * seconds, slots), calls, flags)
    assert run.count(200) == JOBS
    assert max(run.latencies) < 1.6 * JOBS * seconds / servers
    assert sum(server.loads for server in run.servers) < JOBS / 6


def test_jobs_return_to_their_order_once_a_change_has_proved_free():
    calls = [Call(seconds=1.0, model="abc"[n % 3], number=n) for n in range(100)]
    run = play_stored(swapping_fleet(1, 0, 0.0), calls, ["--slots=1"])
    assert [record.call for record in run.records[50:]] == calls[50:]
