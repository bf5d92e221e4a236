"""The metrics, the journal and the commands say what each model of a GPU pool wants and gets."""

import json
from dataclasses import replace

from support.gpu_pool_ticks import allocation, play

from trimtab_controller.commands.explain_text import Style, format_explanation
from trimtab_controller.model.tick_record import decision_detail, decision_summary, gpu_pool_report
from trimtab_controller.report.metrics import Metrics


def pool_series(metrics):
    lines = metrics.render().decode().splitlines()
    return dict(
        line.removeprefix("trimtab_gpu_pool_").split() for line in lines if line.startswith("trimtab_gpu_pool_")
    )


def test_metrics_give_the_size_the_shortage_and_each_share_until_the_pool_is_removed():
    metrics = Metrics()
    play(metrics.history)
    expected = {
        'gpus{pool="m/h100"}': "16.0",
        'missing_gpus{pool="m/h100"}': "3.0",
        'held_gpus{policy="",pool="m/h100"}': "1.0",
        'held_gpus{policy="m/chat",pool="m/h100"}': "12.0",
        'replicas{of="wanted",policy="m/images",pool="m/h100"}': "7.0",
        'replicas{of="granted",policy="m/images",pool="m/h100"}': "3.0",
    }
    assert expected.items() <= pool_series(metrics).items()
    metrics.keep([])
    assert pool_series(metrics) == {}


def test_a_pool_of_unknown_size_reports_no_size_and_no_shortage():
    metrics = Metrics()
    tick = play(metrics.history)
    unknown = replace(allocation(0), gpus=None, other_gpus=0)
    metrics.history.gpu_pools.add(tick.at, [replace(tick.plans[0], gpu_pool=unknown)])
    assert not [name for name in pool_series(metrics) if name.startswith(("gpus", "missing"))]
    assert gpu_pool_report(unknown)["summary"] == "GPU pool m/h100: 15 of an unknown number of GPUs in use"


def test_explain_shows_the_whole_pool_as_it_was_recorded():
    part = list(play(Metrics().history).parts())[1]
    record = json.loads(json.dumps({"at": part.plan.at, **decision_summary(part), **decision_detail(part)}))
    text = format_explanation({"record": record, "age_seconds": 0, "since": []}, Style())
    section = text.partition("GPU POOL\n")[2].partition("\n\n")[0]
    assert [" ".join(line.split()) for line in section.splitlines()] == [
        (
            "GPU pool m/h100: 16 of 16 GPUs in use; workloads outside the pool hold 1 of them; "
            "the models need 3 more than the pool has"
        ),
        "MODEL PRIORITY GPUS/REPLICA MIN NEEDS WANTS GRANTED GPUS HELD",
        "m/chat 1 2 1 6 7 6 12",
        "m/images 0 1 1 6 7 3 3",
        f"m/images: {allocation(5).shares[1].reason}",
    ]
