"""`python quick_lease.py run ...`: the daemon, whose Lease runs out within seconds, so that a test need not wait for it."""

import sys
from functools import partial

from trimtab_controller import cli
from trimtab_controller.election import lease

if __name__ == "__main__":
    lease.Timing = partial(lease.Timing, lease=4.0, renew=3.0, retry=0.3)
    sys.exit(cli.main(sys.argv[1:]))
