"""Run the `trimtab` command as `python -m trimtab_controller`."""

import sys

from trimtab_controller.cli import main

if __name__ == "__main__":
    sys.exit(main())
