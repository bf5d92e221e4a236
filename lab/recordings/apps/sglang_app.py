"""SGLang on a CPU, with a fixed duration for each step. Takes the flags of `sglang serve`."""

import sys
import time

import sglang_cpu

STEP_SECONDS = 0.1


def pace(run_batch):
    def run_paced_batch(*arguments, **options):
        time.sleep(STEP_SECONDS)
        return run_batch(*arguments, **options)

    return run_paced_batch


if __name__ == "__main__":
    sglang_cpu.share_vllms_packages()
    sglang_cpu.stub_kernels()
    sglang_cpu.shorten_start()
    from sglang.launch_server import run_server
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.server_args import prepare_server_args

    Scheduler.run_batch = pace(Scheduler.run_batch)
    run_server(prepare_server_args(sys.argv[1:]))
