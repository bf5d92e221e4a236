"""Jobs with every outcome run on workers of two releases while processes are killed.

`make bench-queue-chaos` runs the same test with 100,000 jobs.
"""

import pytest
from support.queue_run.jobs import KINDS
from support.queue_run.run import Run
from support.releases import EARLIER, TODAY

pytestmark = [pytest.mark.fault, pytest.mark.realtime]


@pytest.mark.parametrize("earlier", EARLIER)
def test_each_job_ends_rightly_whatever_its_handler_and_the_machines_do(tmp_path, earlier):
    faults, seen = Run(tmp_path, jobs=300, seed=1, releases=(TODAY, earlier)).play()
    assert not faults, "\n".join(faults[:10])
    assert seen["accepted"] == 300
    assert min(seen[name] for name in ("kill", "stop", "redis", "replica", "limit", *KINDS)) > 0, seen
