"""`python quick_lease.py run ...` runs the controller with a Lease that expires within seconds."""

import sys
from functools import partial

from trimtab_controller import cli
from trimtab_controller.election import lease

if __name__ == "__main__":
    lease.Timing = partial(lease.Timing, lease=4.0, renew=3.0, retry=0.3)
    sys.exit(cli.main(sys.argv[1:]))
