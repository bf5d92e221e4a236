"""The options of `trimtab queue`."""

from __future__ import annotations

import argparse


def add_queue_command(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> argparse.ArgumentParser:
    """Add the `queue` subcommand and its options, and return its parser."""
    queue = commands.add_parser("queue", help="show the backlog of each job queue, and manage its dead letters")
    queue.add_argument("policy", nargs="?", metavar="POLICY", help="namespace/name, or the name alone; default: all")
    queue.add_argument("--queue", metavar="NAME", help="only this queue, such as model_requests or http_jobs")
    queue.add_argument("--state-dir", metavar="DIR", help="use the private Redis of `trimtab serve --jobs` in DIR")
    action = queue.add_mutually_exclusive_group()
    action.add_argument("-w", "--watch", action="store_true", help="show progress until interrupted")
    action.add_argument("--dead-letters", action="store_true", help="list the dead letters, oldest first")
    action.add_argument("--requeue", nargs="*", action="extend", metavar="ID", help="run these dead letters again")
    action.add_argument("--purge", nargs="*", action="extend", metavar="ID", help="delete these dead letters")
    queue.add_argument("--all", action="store_true", help="requeue, purge or list every dead letter")
    queue.add_argument("--payloads", action="store_true", help="include payloads in the list of dead letters")
    queue.set_defaults(run=_queue)
    return queue


def _queue(arguments: argparse.Namespace) -> int:
    """Handle `trimtab queue`."""
    from trimtab_controller.commands.queue.command import run

    return run(arguments)
