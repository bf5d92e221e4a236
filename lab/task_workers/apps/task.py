"""The task that every framework runs. It logs its start and its end in the folder `TASK_FOLDER`.

Importing this module stands for loading a model.
"""

import json
import os
import time
from pathlib import Path

FOLDER = Path(os.environ["TASK_FOLDER"])
POLL_SECONDS = 0.05


def work(number: int, seconds: float | None) -> None:
    """Sleep for this long, or else until the producer creates the file that ends this task."""
    _log("start", number)
    if seconds is None:
        while not (FOLDER / f"finish-{number}").exists():
            time.sleep(POLL_SECONDS)
    else:
        time.sleep(seconds)
    _log("end", number)


def _load_model() -> None:
    """Wait while the producer keeps this pod loading."""
    while (FOLDER / f"loading-{os.environ.get('HOSTNAME')}").exists():
        time.sleep(POLL_SECONDS)


def _log(event: str, number: int) -> None:
    with (FOLDER / "tasks.jsonl").open("a") as log:
        log.write(json.dumps({"event": event, "number": number, "pod": os.environ["HOSTNAME"]}) + "\n")


_load_model()
