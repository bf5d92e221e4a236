"""Generate the history that `trimtab replay --example` reports on.

Four simulated vLLM replicas with two GPUs each serve two days of synthetic traffic. They are too many at night, and too
few at noon. The history is read from a real Prometheus and saved as `trimtab replay --save` does.
"""

import argparse
import gzip
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from lab.simulations.replay.fleet import LABELS, FixedSchedule, Recorder, daily_trace, policy_text, read_back
from lab.simulations.scaling.profiles import PROFILES
from lab.simulations.scaling.service import simulate_scaling
from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import load_strict
from trimtab_controller.commands import replay
from trimtab_controller.commands.replay.history_file import HistoryFile
from trimtab_controller.commands.replay.selection import EXAMPLE_HISTORY
from trimtab_controller.model.metric_history import MINUTE

PROFILE_NAME = "cache"
DAYS = 2
SCRAPE_SECONDS = 30.0
SEED = 3
"""Gives two days with similar peaks, so that the held-out day can validate the model."""
REPLICAS = 4
GPUS_PER_REPLICA = 2
MEAN_LOAD_REPLICAS = 2.2
"""The mean load, in replicas at full capacity."""


def record_gpus(recorder: Recorder, minutes: int) -> None:
    """Add the series in which kube-state-metrics shows each pod's GPU request."""
    name = "kube_pod_container_resource_requests"
    for pod in range(REPLICAS):
        series = f'{name}{{{LABELS},pod="m-{pod}",container="vllm",resource="nvidia_com_gpu"}}'
        times = range(recorder.begins, recorder.begins + MINUTE * (minutes + 1), MINUTE)
        recorder.lines[name] += [f"{series} {GPUS_PER_REPLICA} {at}" for at in times]


def main(argv: list[str]) -> int:
    argparse.ArgumentParser("python -m lab.simulations replay-example", description=__doc__).parse_args(argv)
    profile = PROFILES[PROFILE_NAME]
    trace = daily_trace(DAYS, 24.0, seed=SEED).scaled_to_mean(MEAN_LOAD_REPLICAS * profile.knee.rps)
    midnight = int(datetime.now(UTC).replace(hour=0, minute=0, second=0).timestamp())
    recorder = Recorder(profile, FixedSchedule([REPLICAS]), midnight - DAYS * 86400, SCRAPE_SECONDS)
    simulate_scaling(trace, profile, recorder, initial_replicas=REPLICAS, scrape_seconds=SCRAPE_SECONDS)
    record_gpus(recorder, DAYS * 1440)
    text = policy_text(PROFILE_NAME, max_replicas=8, min_replicas=2).replace(
        "namespace: models}\n", "namespace: example}\n"
    )
    (item,) = load_strict([PolicyFile("example.yaml", text.encode())])
    past = read_back(item.policy, recorder, recorder.begins + int(trace.seconds))
    target = Path(replay.__file__).with_name(EXAMPLE_HISTORY)
    with TemporaryDirectory() as folder:
        path = Path(folder, "history")
        store = HistoryFile(path)
        store.add_policy(item)
        store.add("example", past)
        target.write_bytes(gzip.compress(path.read_bytes(), mtime=0))
    print(f"wrote {target} ({target.stat().st_size // 1000} kB)")
    return 0
