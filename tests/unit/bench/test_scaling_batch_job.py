"""In a closed loop with the HPA model, an endless batch job neither adds replicas nor delays a scale-up.

These are a shortened sample of the cases of `bench/scaling/batch_job.py`.
"""

from functools import cache
from math import inf

import pytest

from bench.scaling.batch_job import JOBS, added_replicas, run_job

PHASES = {"before": 420.0, "peak": 90.0, "after": 30.0}


@cache
def run(job=None, *, reports=True):
    return run_job("few", JOBS.get(job), 1, has_history=False, reports=reports, phases=PHASES)


@pytest.mark.parametrize("job", ["small", "large"])
def test_an_endless_batch_job_adds_at_most_one_replica(job):
    assert run(job).batch_requests > 100
    assert added_replicas(run(), run(job), max) <= 1


@pytest.mark.parametrize("job", ["small", "large"])
def test_a_rise_in_interactive_load_adds_replicas_as_early_as_without_a_batch_job(job):
    assert 0 < run(job).first_seconds <= run().first_seconds
    assert run(job).enough_seconds <= run().enough_seconds < inf


def test_without_the_low_priority_counters_a_batch_job_delays_the_scale_up():
    assert run("small", reports=False).enough_seconds > run().enough_seconds
