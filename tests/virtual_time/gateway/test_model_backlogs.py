"""Stored jobs on servers that swap models, through the forwarder's choice and the hold queue, from a cold start."""

import pytest

from bench.model_swaps.comparison import measure
from bench.model_swaps.scenes import Call, Scene
from bench.model_swaps.stored_jobs import StoredJobs
from trimtab.contract import Admission

JOBS = 240


@pytest.mark.parametrize(
    ("servers", "held_models", "slots", "is_stated", "seconds"),
    [
        pytest.param(1, 1, 1, True, 1.0, id="one server"),
        pytest.param(3, 1, 1, True, 1.0, id="three servers"),
        pytest.param(2, 2, 1, True, 1.0, id="two models each"),
        pytest.param(2, 1, 1, False, 1.0, id="no stated slots"),
        pytest.param(2, 1, 1, True, 0.1, id="short jobs"),
        pytest.param(2, 1, 4, False, 1.0, id="four learned slots"),
        pytest.param(2, 1, 4, True, 1.0, id="four stated slots"),
    ],
)
def test_jobs_that_alternate_between_five_models_rarely_need_a_load(servers, held_models, slots, is_stated, seconds):
    calls = tuple(Call(n * 1e-4, "abcde"[n % 5], seconds * (0.7 + n % 7 / 10)) for n in range(JOBS))
    scene = Scene(servers, held_models, 3 * seconds, calls, slots)
    gateway = StoredJobs(scene, Admission(slots=slots) if is_stated else None)
    assert measure(gateway).longest < 1.6 * JOBS * seconds / servers
    assert sum(gpu.loads for gpu in gateway.gpus) < JOBS / 6


def test_jobs_return_to_their_order_once_a_change_has_proved_free():
    calls = tuple(Call(n * 1e-4, "abc"[n % 3], 1.0) for n in range(100))
    gateway = StoredJobs(Scene(1, 0, 0.0, calls), Admission(slots=1)).play()
    assert tuple(gateway.latencies)[50:] == calls[50:]
