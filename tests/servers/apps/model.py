"""The model of every app: a sleep, whose output names the replica and repeats the input."""

import os
import time

REPLICA = os.environ["REPLICA"]
SECONDS = 0.2


def infer(text):
    time.sleep(SECONDS)
    return f"{REPLICA}:{text}"
