"""The options of `trimtab init`."""

import argparse
from contextlib import nullcontext
from dataclasses import fields
from pathlib import Path

from trimtab_common.errors import ConfigError
from trimtab_common.settings import Settings, check_secret_path, flag_name, hide_credentials

QUEUE_FLAGS = {
    "celery": "Celery queues",
    "rq": "RQ queues",
    "dramatiq": "Dramatiq queues",
    "list": "Redis lists",
    "queue": "RabbitMQ queues",
}
"""The flags that name a `backlog`'s queues."""


def add_init_command(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> argparse.ArgumentParser:
    """Add the `init` subcommand and its options, and return its parser."""
    init = commands.add_parser("init", help="discover model servers and write a policy for each; changes nothing else")
    init.add_argument("folder", nargs="?", metavar="DIR", help="output folder; default: --policies, or fleet")
    init.add_argument(
        "-n", "--namespace", action="append", default=[], help="search only this namespace; may be repeated"
    )
    choices = {
        "--enforce": ("NAMES", "services to act on, separated by commas; the others are only observed"),
        "--slo": ("TARGETS", "such as ttft=1s,itl=50ms or latency=2s; for one service, chat:ttft=1s"),
        "--replicas": ("MIN-MAX", "such as 2-6, or chat:2-6. Like --slo, it applies to the enforced services, or all"),
    }
    for flag, (metavar, text) in choices.items():
        init.add_argument(flag, action="append", default=[], metavar=metavar, help=text)
    init.add_argument("--image", default="", help="container image to install; default: the one in manifests/base")
    init.add_argument("--overwrite", action="store_true", help="replace existing files, discarding any edits")
    init.add_argument(
        "--scaled-object",
        action="store_true",
        help="also write a KEDA ScaledObject for each service without an autoscaler",
    )
    init.add_argument(
        "--no-prometheus", action="store_true", help="list only GPU workloads, for the gateway to measure"
    )
    init.add_argument("--workers", metavar="NAME", help="write a policy for this Deployment of task workers instead")
    for kind, queues in QUEUE_FLAGS.items():
        init.add_argument(f"--{kind}", metavar="NAMES", help=f"the {queues} that --workers reads, separated by commas")
    init.add_argument("--broker", metavar="NAME", help="the broker of --workers: redis (the default) or rabbitmq")
    init.set_defaults(run=_init)
    return init


def _init(arguments: argparse.Namespace) -> int:
    """Handle `trimtab init`: discover model servers and write a policy for each."""
    from trimtab_common.policy.default_folder import INIT_FOLDER
    from trimtab_controller.commands.cluster.prometheus import reach_prometheus
    from trimtab_controller.commands.init.choice_flags import parse_choice_flags
    from trimtab_controller.commands.init.command import init
    from trimtab_controller.commands.init.workers import parse_flags

    given = {f.name: getattr(arguments, f.name) for f in fields(Settings) if f.name != "policies"}
    for name in ("redis_password_file", "prometheus_password_file", "prometheus_token_file", "prometheus_key_file"):
        check_secret_path(flag_name(name), given[name] or "")  # init repeats its flags in the commands that it prints
    settings = Settings.load(given | {"other_variables": arguments.other_variables})
    given |= {name: hide_credentials(given[name]) for name in ("prometheus_url", "redis_url") if given[name]}
    flags = parse_choice_flags(arguments.enforce, arguments.slo, arguments.replicas)
    queues = {kind: getattr(arguments, kind) for kind in QUEUE_FLAGS}
    task_workers = parse_flags(arguments.workers, arguments.namespace, queues, arguments.broker)
    if task_workers is not None and arguments.scaled_object:
        raise ConfigError("--scaled-object does not apply to --workers, for which Trimtab creates an HPA")
    uses_prometheus = task_workers is None and not arguments.no_prometheus
    with (
        reach_prometheus(settings, given, arguments.namespace) if uses_prometheus else nullcontext(settings) as reached
    ):
        return init(
            reached,
            Path(arguments.folder or arguments.policies or INIT_FOLDER),
            given,
            only=arguments.namespace,
            image=arguments.image,
            overwrite=arguments.overwrite,
            as_json=arguments.output == "json",
            with_scaled_objects=arguments.scaled_object,
            with_prometheus=not arguments.no_prometheus,
            task_workers=task_workers,
            flags=flags,
        )
