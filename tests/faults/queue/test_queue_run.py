"""Jobs with every outcome run on workers of two releases while processes are killed."""

import pytest
from support.queue_run.jobs import KINDS
from support.queue_run.run import Run

pytestmark = [pytest.mark.fault, pytest.mark.realtime]


def test_every_job_reaches_a_valid_outcome_despite_handler_and_machine_faults(tmp_path):
    faults, seen = Run(tmp_path, jobs=300, seed=1).play()
    assert not faults, "\n".join(faults[:10])
    assert seen["accepted"] == 300
    assert min(seen[name] for name in ("kill", "stop", "redis", "replica", "limit", *KINDS)) > 0, seen
