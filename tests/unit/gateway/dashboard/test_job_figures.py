"""The dashboard's and the metrics' view of the stored jobs."""

from dataclasses import asdict

import pytest

from trimtab.queue import Counters, Inspection, Status
from trimtab_common.jobs.summary import STATUS_BYTES, summarize
from trimtab_common.queue_summary import QueueMeter
from trimtab_gateway.dashboard.jobs import HISTORY_POINTS, JobFigures
from trimtab_gateway.jobs.formats import BodyFile, StoredResponse
from trimtab_gateway.metrics.jobs import job_metrics

SEEN = Inspection(0.0, 10, 850, 3, 2, 2, 4, 0.0, Counters(), outage="all jobs get 500")
READING = {
    "queues": [
        asdict(QueueMeter().summarize("serve/a", "http_jobs", SEEN, {"failed": 7})) | {"outcomes": {"failed": 9}}
    ],
    "storage": {"full_reason": "Redis is at its maxmemory", "memory_bytes": 5, "disk_free_bytes": None},
}


def series(clock, reading):
    figures = JobFigures(clock)
    figures.record(reading)
    samples = (sample for family in job_metrics(figures.document) for sample in family.samples)
    return {" ".join([s.name.removeprefix("trimtab_gateway_"), *s.labels.values()]): s.value for s in samples}


def test_the_metrics_have_the_whole_backlog_and_why_it_stands_still(clock):
    assert {name: value for name, value in series(clock, READING).items() if value} == {
        "jobs serve/a queued": 853,
        "jobs serve/a running": 2,
        "jobs serve/a failed": 7,
        "jobs_ended_total serve/a failed": 9,
        "job_queue_paused serve/a outage": 1,
        "job_storage_up": 1,
        "job_storage_full": 1,
        "job_storage_memory_bytes": 5,
    }


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (StoredResponse(200, {"Location": '},"error":"no"'}, b'{},"error":"no"'), None),
        (StoredResponse(200, {"X-Long": "x" * 9000}, b"", 'a "dead" engine'), 'a "dead" engine'),
        (StoredResponse(500, {}, b"CUDA\nerror"), "the response has status 500: CUDA error"),
        (StoredResponse(500, {}, b"", file=BodyFile("f" * 255, 1)), "the response has status 500"),
    ],
    ids=["success", "stream", "text", "file"],
)
def test_a_lines_failure_is_read_from_the_start_of_its_result(response, error):
    summary = summarize(Status("batch_1.1", "succeeded", result=response.pack()[:STATUS_BYTES]))
    assert (summary.status, summary.error) == ("failed" if error else "succeeded", error)


def test_an_unreadable_backlog_is_not_zero(clock):
    assert series(clock, {"problem": "Redis is down"}) == {"job_storage_up": 0}


def test_the_chart_covers_a_weekend_and_has_gaps_where_redis_was_down(clock):
    figures = JobFigures(clock)
    started_at = clock.time()
    for step in range(72 * 30):
        figures.record({"problem": "down"} if 2000 < step < 2100 else READING)
        clock.advance(120)
    history = figures.document["history"]
    assert history["at"][0] == started_at
    assert len(history["at"]) <= HISTORY_POINTS + 1
    assert set(history["queued"]["serve/a"]) == {853, None}
