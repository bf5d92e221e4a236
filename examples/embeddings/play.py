"""The commands of the example's shell, which put the fleet under load and break its replicas."""

import argparse
import os
import signal
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import requests

CLIENTS = 8
TEXT = " ".join(map(str, range(100)))
HELP = """\
  load [SECONDS]    send requests from eight clients; default: 30 s. Append & to go on typing
  slow N            give replica N a quarter of its CPU time, or restore it. Replica 2 starts slow
  crash N           kill replica N, which then restarts
  trimtab status    show the weights, the queue's limit and the HPA
An edit of policies/embeddings.yaml takes effect within a second. `exit` stops everything."""


def install_commands(folder):
    """Write a script for each command into `folder`, which also has each replica's control files."""
    for name in ("load", "slow", "crash"):
        script = folder / name
        script.write_text(f'#!/bin/sh\nexec "{sys.executable}" "{__file__}" "{folder}" {name} "$@"\n')
        script.chmod(0o755)


def send_until(end_at):
    """Send one request after another, and count who has answered."""
    answers = Counter()
    with requests.Session() as session:
        while time.monotonic() < end_at:
            response = session.post(f"{os.environ['GATEWAY']}/embed", json={"text": TEXT}, timeout=60)
            answers[response.headers["x-trimtab-server"] if response.ok else f"status {response.status_code}"] += 1
    return answers


def load(seconds):
    with ThreadPoolExecutor(CLIENTS) as clients:
        answers = sum(clients.map(send_until, [time.monotonic() + seconds] * CLIENTS), Counter())
    for server, count in sorted(answers.items()):
        print(f"{count:7} {server}")


def toggle_slowdown(pid_file):
    marker = pid_file.with_suffix(".slow")
    if marker.exists():
        marker.unlink()
        print(f"replica {marker.stem} runs at full speed")
    else:
        marker.touch()
        print(f"replica {marker.stem} is slow")


def main():
    folder, command, *words = sys.argv[1:]
    parser = argparse.ArgumentParser(command)
    if command == "load":
        parser.add_argument("seconds", type=float, nargs="?", default=30.0)
        load(parser.parse_args(words).seconds)
        return
    parser.add_argument("replica", choices=sorted(file.stem for file in Path(folder).glob("*.pid")))
    pid_file = Path(folder, f"{parser.parse_args(words).replica}.pid")
    if command == "slow":
        toggle_slowdown(pid_file)
    else:
        os.kill(int(pid_file.read_text()), signal.SIGKILL)
        print(f"replica {pid_file.stem} was killed")


if __name__ == "__main__":
    try:
        main()
    except requests.RequestException as error:
        sys.exit(f"the gateway does not answer: {error}")
