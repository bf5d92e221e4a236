"""Give running model servers a past in Prometheus."""

import random
import time
from collections.abc import Iterator, Sequence
from itertools import chain
from math import pi, sin
from pathlib import Path

from lab.e2e.cluster import Deployment
from lab.e2e.commands import run
from lab.e2e.paths import STATE
from lab.e2e.pods import Pod
from lab.e2e.server import PORT
from lab.mocks.llm.profile import ENGINE
from lab.mocks.llm.prompts import MODEL
from lab.models.engine.engine import Engine, Request
from lab.models.servers.metrics import format_vllm_metrics

HOURS = 6
SCRAPE_SECONDS = 15
BASE_RPS = 0.2
PEAK_RPS = 1.0
"""For each server, in the middle of the period. It is well within a server's capacity."""
INPUT_TOKENS = 500
OUTPUT_TOKENS = 100


def write_history(data_folder: Path, model: Deployment, pods: Sequence[Pod]) -> None:
    """Store the pods' scrapes of the last `HOURS`, for a Prometheus of config/prometheus.yaml that has yet to start."""
    end = int(time.time())
    samples = chain.from_iterable(_simulate_scrapes(model, pod, end, seed) for seed, pod in enumerate(pods))
    path = STATE / "history.txt"
    with path.open("w") as file:
        file.writelines(f"{line}\n" for line in chain(samples, ["# EOF"]))
    run("promtool", "tsdb", "create-blocks-from", "openmetrics", "--max-block-duration=24h", path, data_folder)


def _simulate_scrapes(model: Deployment, pod: Pod, end: int, seed: int) -> Iterator[str]:
    """Yield the OpenMetrics lines of one server, with the labels that its live scrapes will have."""
    target = f'namespace="{model.namespace}",service="{model.name}",job="{model.name}"'
    target += f',pod="{pod.name}",instance="{pod.ip}:{PORT}"'
    seconds = HOURS * 3600
    rng = random.Random(seed)  # noqa: S311 - a repeatable load
    engine = Engine(ENGINE)
    arrival_at = 0.0
    for at in range(0, seconds, SCRAPE_SECONDS):
        while arrival_at <= at:
            engine.advance_to(arrival_at)
            engine.submit(Request(arrival_at, INPUT_TOKENS, OUTPUT_TOKENS))
            arrival_at += rng.expovariate(BASE_RPS + (PEAK_RPS - BASE_RPS) * sin(pi * at / seconds))
        engine.advance_to(at)
        timestamp = end - seconds + at
        yield f"up{{{target}}} 1 {timestamp}"
        for _, line in format_vllm_metrics(engine.scrape(), f'{target},engine="0",model_name="{MODEL}"'):
            yield f"{line} {timestamp}"
