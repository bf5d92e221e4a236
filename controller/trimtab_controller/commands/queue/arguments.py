"""The options of `trimtab queue`."""

import argparse


def add_queue_command(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> argparse.ArgumentParser:
    """Add the `queue` subcommand and its options, and return its parser."""
    queue = commands.add_parser("queue", help="show and pause the job queues, and list, retry or cancel their jobs")
    queue.add_argument("policy", nargs="?", metavar="POLICY", help="namespace/name, or the name alone; default: all")
    queue.add_argument("--queue", metavar="NAME", help="only this queue, such as model_requests or http_jobs")
    queue.add_argument("--state-dir", metavar="DIR", help="use the private Redis of `trimtab serve --jobs` in DIR")
    action = queue.add_mutually_exclusive_group()
    action.add_argument("-w", "--watch", action="store_true", help="show progress until interrupted")
    action.add_argument("--dead-letters", action="store_true", help="list the dead letters, oldest first")
    action.add_argument("--requeue", nargs="*", action="extend", metavar="ID", help="run these dead letters again")
    action.add_argument("--purge", nargs="*", action="extend", metavar="ID", help="delete these dead letters")
    action.add_argument("--pause", nargs="?", const="", metavar="REASON", help="start no more jobs until --resume")
    action.add_argument("--resume", action="store_true", help="end a pause")
    action.add_argument("--list", action="store_true", help="list the HTTP jobs, newest first; any filter implies it")
    for flag, text in (
        ("--retry", "run failed HTTP jobs again"),
        ("--cancel", "cancel queued or running HTTP jobs"),
        ("--delete", "erase ended HTTP jobs and their results, files or batches"),
    ):
        action.add_argument(flag, nargs="*", action="extend", metavar="ID", help=f"{text}: by id, filter or --all")
    kind = queue.add_mutually_exclusive_group()
    for flag, name in (("--files", "file"), ("--batches", "batch")):
        text = f"list the Batch API's {flag[2:]}, or select them for --delete"
        kind.add_argument(flag, action="store_const", dest="kind", const=name, help=text)
    states = "queued, running, succeeded, failed, cancelled or expired"
    queue.add_argument("--status", action="append", metavar="STATES", help=f"only jobs that are {states}")
    queue.add_argument("--failed", action="append_const", dest="status", const="failed", help="same as --status failed")
    queue.add_argument("--tenant", type=str.strip, metavar="NAME", help="only the jobs of this tenant's API keys")
    queue.add_argument("--batch", type=str.strip, metavar="ID", help="only the lines of this batch")
    queue.add_argument("--limit", type=int, metavar="N", help="the jobs on one page; default: 100")
    queue.add_argument("--after", metavar="CURSOR", help="continue a list")
    queue.add_argument("--all", action="store_true", help="list or change every job or dead letter")
    queue.add_argument("--payloads", action="store_true", help="include payloads in the list of dead letters")
    queue.set_defaults(run=_queue)
    return queue


def _queue(arguments: argparse.Namespace) -> int:
    """Handle `trimtab queue`."""
    from trimtab_controller.commands.queue.command import run

    return run(arguments)
