"""A logits processor that gives each of vLLM's steps a fixed duration, without using the CPU."""

import time

from vllm.v1.sample.logits_processor import LogitsProcessor

STEP_SECONDS = 0.1


class Pace(LogitsProcessor):
    def __init__(self, *_):
        pass

    def is_argmax_invariant(self):
        return False  # otherwise greedy sampling skips it

    def update_state(self, batch_update):
        pass

    def apply(self, logits):
        time.sleep(STEP_SECONDS)
        return logits
