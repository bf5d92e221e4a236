"""`python -m lab.demo [--json FILE] [--keep]`."""

import argparse
import sys

from lab.demo.command import add_arguments, run
from trimtab_controller.errors import ConfigError, TrimtabError


def main() -> int:
    """Play the demo; its exit code, or 1 for a part that failed and 2 for a wrong flag."""
    parser = argparse.ArgumentParser(
        prog="python -m lab.demo", description="The whole loop on real parts, in about a minute."
    )
    add_arguments(parser)
    try:
        return run(parser.parse_args())
    except TrimtabError as error:
        sys.stderr.write(f"trimtab: {error}\n")
        return 2 if isinstance(error, ConfigError) else 1


sys.exit(main())
