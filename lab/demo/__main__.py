"""`python -m lab.demo [--json FILE] [--keep]`."""

import argparse
import sys

from lab.demo.command import add_arguments, run
from trimtab_common.errors import ConfigError, TrimtabError


def main() -> int:
    """Run the demo and return its exit code: 1 if a component fails, 2 for an invalid flag."""
    parser = argparse.ArgumentParser(
        prog="python -m lab.demo",
        description="Compare Trimtab with Envoy on simulated LLM servers, in about two minutes.",
    )
    add_arguments(parser)
    try:
        return run(parser.parse_args())
    except TrimtabError as error:
        sys.stderr.write(f"trimtab: {error}\n")
        return 2 if isinstance(error, ConfigError) else 1


sys.exit(main())
