"""Record servers: `python -m lab.recordings NAME...`."""

import argparse
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab.faulty_network import FaultyNetwork
from lab.process import LabError
from lab.recordings.install import Installation
from lab.recordings.load import State
from lab.recordings.recorder import record
from lab.recordings.recording import save_recording
from lab.recordings.server import Server
from lab.recordings.servers import find_servers


def main() -> None:
    """Install the named servers, and then record each without a route to any other host."""
    servers = find_servers()
    parser = argparse.ArgumentParser(prog="python -m lab.recordings", description=__doc__)
    parser.add_argument("names", nargs="+", choices=servers, metavar="NAME", help=", ".join(servers))
    parser.add_argument("--state", action="append", type=State, choices=list(State), help="record only this state")
    parser.add_argument("--pages", type=Path, metavar="FOLDER", help="also save each last metrics page there")
    arguments = parser.parse_args()
    if arguments.pages:
        arguments.pages.mkdir(parents=True, exist_ok=True)
    installations = {name: servers[name].install() for name in arguments.names}
    FaultyNetwork()  # some servers listen on every interface, or look for a cloud's metadata service
    for name, installation in installations.items():
        _record_states(servers[name], installation, arguments.state or list(State), arguments.pages)


def _record_states(server: Server, installation: Installation, states: list[State], pages: Path | None) -> None:
    def record_state(state: State) -> None:
        recording = record(server, installation, state, pages)
        save_recording(server.name, state, recording)
        truth = ", ".join(f"{signal} {value:.3g}" for signal, value in recording.truth().items())
        sys.stdout.write(f"{server.name} {state}: {truth}\n")
        sys.stdout.flush()

    with ThreadPoolExecutor(1 if server.is_heavy else len(states)) as pool:
        list(pool.map(record_state, states))


if __name__ == "__main__":
    try:
        main()
    except LabError as error:
        sys.exit(f"recordings: {error}")
