"""Run the `trimtab` command as `python -m controller`."""

import sys
from pathlib import Path

_ROOT = Path(__file__).resolve().parents[1]
if (_ROOT / "controller" / "trimtab_controller").is_dir():  # a clone: run its own code, not an installed copy
    sys.path[:0] = [str(_ROOT / folder) for folder in ("common", "controller", "gateway")]

from trimtab_controller.cli import run_program  # noqa: E402 - needs the path above

if __name__ == "__main__":
    sys.exit(run_program())
