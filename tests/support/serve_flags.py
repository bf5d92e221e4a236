"""What `trimtab serve` makes of a command line."""

import argparse

from trimtab_gateway.commands.options import add_serve_arguments
from trimtab_gateway.commands.serve.from_files import FleetReader
from trimtab_gateway.standalone.fleet import ServerKind
from trimtab_gateway.standalone.names import split_entries

PLAIN, OPENAI, ENGINE, UNBATCHED_ENGINE = ServerKind


def reader_for(*words):
    parser = argparse.ArgumentParser("trimtab serve")
    add_serve_arguments(parser)
    arguments = parser.parse_args(words)
    return FleetReader(arguments, split_entries(" ".join(arguments.urls)))


def fleet_for(*words):
    return reader_for(*words).current
