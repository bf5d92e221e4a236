"""`trimtab compare`: check the arguments and the servers, play the rounds, and print the results."""

import argparse
import asyncio
import json
import os
import re
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import asdict
from functools import partial
from pathlib import Path
from random import SystemRandom
from tempfile import TemporaryDirectory

from aiohttp import ClientSession

from trimtab.contract import DEFAULT_COMBINE_LIMIT
from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_common.settings import check_secret_path, flag_name
from trimtab_common.terminal import print_safe
from trimtab_gateway.commands.compare.combining import Advice, advise
from trimtab_gateway.commands.compare.differences import Differences
from trimtab_gateway.commands.compare.plans import REQUESTS_PER_SERVER, Plan, plan_chats, plan_combining, plan_file
from trimtab_gateway.commands.compare.player import Send, open_session, send_request
from trimtab_gateway.commands.compare.private_gateway import PrivateGateway
from trimtab_gateway.commands.compare.report import format_report
from trimtab_gateway.commands.compare.request_file import read_lines
from trimtab_gateway.commands.compare.rounds import Comparison, LeastConnections
from trimtab_gateway.commands.compare.servers import KEY_VARIABLE, Server, choose_model
from trimtab_gateway.commands.compare.verdict import Round, Row, summarise
from trimtab_gateway.commands.gateway.upstream_options import configure_upstreams
from trimtab_gateway.commands.options import PASSED_TO_SERVE
from trimtab_gateway.pool.upstream import ANY_SERVER, Upstreams, tls_context
from trimtab_gateway.profiles.catalog import shipped_profiles
from trimtab_gateway.profiles.combine_rules import CombineRule
from trimtab_gateway.profiles.files import load_profiles
from trimtab_gateway.standalone.names import parse_entry, split_entries

MIN_TIMEOUT_SECONDS = 150
"""A request may take half of `--duration`, but at least this long, which leaves time to load a model."""
MAX_DEFAULT_CONCURRENCY = 256
"""With `--combine`. More could exceed the limit of open files."""


def run(arguments: argparse.Namespace) -> None:
    """Compare the gateway with least connections, and print the results, even if the run ends early.

    Raises:
        ConfigError: an argument or a line is invalid.
        TrimtabError: a server or the gateway cannot be used.
        KeyboardInterrupt: a signal has ended the run.
    """
    arguments.urls = _parse_urls(arguments.urls, needs_several=not arguments.combine)
    if arguments.combine and arguments.requests is None:
        raise ConfigError("--combine needs --requests FILE, with embedding or prediction requests like your clients'")
    if arguments.combine_limit and not arguments.combine:
        raise ConfigError("--combine-limit has no effect without --combine")
    if arguments.combine:
        arguments.slots = arguments.slots or 1
    if arguments.requests is not None and arguments.model:
        raise ConfigError("--model has no effect with --requests, whose lines name their models")
    if arguments.requests is not None and arguments.answer_tokens:
        raise ConfigError("--answer-tokens has no effect with --requests, whose lines are sent unchanged")
    if arguments.repeat and arguments.requests is None:
        raise ConfigError("--repeat needs --requests FILE")
    plan = None if arguments.requests is None else _plan_file(arguments)
    with TemporaryDirectory(prefix="trimtab-") as folder:
        try:
            asyncio.run(_compare(arguments, plan, Path(folder)))
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None


async def _compare(arguments: argparse.Namespace, plan: Plan | None, folder: Path) -> None:
    _cancel_on_signals()
    upstreams = _load_credentials(arguments, folder)
    cas = upstreams.credentials.trusted_cas
    tls = tls_context(cas) if cas else None
    timeout_seconds = max(MIN_TIMEOUT_SECONDS, arguments.duration / 2)
    async with open_session(timeout_seconds=timeout_seconds, tls=tls) as session:
        servers = [Server(url, upstreams, session) for url in arguments.urls]
        for server in servers:
            await server.read_models(are_required=not (plan or arguments.model))
        plan = plan or _plan_chats(arguments, servers)
        with closing(PrivateGateway(_list_serve_arguments(arguments), folder)) as gateway:
            await gateway.wait_for_url()
            _announce(arguments, plan)
            await asyncio.gather(*map(Server.try_requests, servers, plan.trials, strict=False))
            try:
                async with asyncio.timeout(arguments.duration + 2 * timeout_seconds):
                    await _measure(arguments, plan, gateway, servers, session)
            except TimeoutError:
                raise TrimtabError(
                    "the servers are too slow to finish; raise --duration or lower --concurrency"
                ) from None


async def _measure(
    arguments: argparse.Namespace, plan: Plan, gateway: PrivateGateway, servers: list[Server], session: ClientSession
) -> None:
    """Play the rounds with a line of progress for each, and print the results however they end."""
    now = asyncio.get_running_loop().time
    started = now()
    differences = Differences(_list_combine_rules(arguments))

    def show_progress(workload: str, side: str, played: Round) -> None:
        gateway.check_running()
        differences.update()
        outcome = f"{len(played.results)} requests in {played.seconds:.1f} s, {summarise([played]).failures} failed"
        print_safe(f"[{now() - started:3.0f}/{arguments.duration:g} s] {workload}, {side}: {outcome}", sys.stderr)

    direct: Send = LeastConnections([server.send for server in servers]).send
    trimtab: Send = partial(send_request, session, await gateway.wait_for_url())
    checks: list[Callable[[], Awaitable[None]]] = [server.check_running for server in servers]
    if arguments.combine:
        direct = differences.record(direct, is_combined=False)
        trimtab = differences.record(trimtab, is_combined=True)
        checks.append(partial(gateway.read_combined, session))
    comparison = Comparison(plan.sources, trimtab=trimtab, direct=direct, on_round=show_progress, checks=checks)
    is_complete = False
    try:
        await comparison.run(plan.warm_up, arguments.duration)
        is_complete = True
    finally:
        for warning in gateway.read_warnings():
            print_safe(f"gateway: {warning}", sys.stderr)
        advice = (
            advise(comparison.pairs, differences, gateway.combined_requests, gateway.failed_checks)
            if arguments.combine
            else None
        )
        print_safe(_format_results(arguments, plan, comparison.judge(), advice, is_complete=is_complete))
        sys.stdout.flush()


def _format_results(
    arguments: argparse.Namespace, plan: Plan, rows: list[Row], advice: Advice | None, *, is_complete: bool
) -> str:
    if arguments.output == "text":
        heading = f"Sent {plan.sizes.describe()}.\n" if plan.sizes else ""
        conclusion = f"\n\n{advice.describe()}" if advice else ""
        return f"\n{heading}{format_report(rows)}{conclusion}"
    document = {
        "servers": arguments.urls,
        "models": plan.models,
        "max_request_tokens": plan.sizes and plan.sizes.max_request_tokens,
        "answer_tokens": plan.sizes and plan.sizes.answer_tokens,
        "concurrency": plan.concurrency,
        "complete": is_complete,
        "workloads": [asdict(row) for row in rows],
        **({"combine": asdict(advice)} if advice else {}),
    }
    return json.dumps(document, indent=2)


def _cancel_on_signals() -> None:
    if task := asyncio.current_task():
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup ignores it
                task.get_loop().add_signal_handler(number, task.cancel)


def _parse_urls(values: list[str], *, needs_several: bool) -> list[str]:
    """Return the distinct servers, which are written as for `serve`."""
    entries = split_entries(" ".join(values))
    urls = {}
    for entry in entries:
        try:
            urls[parse_entry(entry, own_url="").url] = entry
        except ValueError as error:
            raise ConfigError(f"server {entry.describe()!r}: {error}") from error
    if len(urls) < (2 if needs_several else 1) or len({entry.name for entry in entries}) > 1:
        raise ConfigError("name two or more servers of one service, as in `trimtab compare gpu1:8000 gpu2:8000`")
    return list(urls)


def _load_credentials(arguments: argparse.Namespace, folder: Path) -> Upstreams:
    """Complete the arguments from the environment, and read their keys and CAs."""
    for name, action in arguments.variables.items():
        setattr(arguments, action.dest, getattr(arguments, action.dest) or os.environ.get(name))
    check_secret_path("--server-keys-file", arguments.server_keys_file or "")
    if not arguments.server_keys_file and (key := os.environ.get(KEY_VARIABLE, "").strip()):
        if not re.fullmatch(r"[!-~]+", key):
            raise ConfigError(f"{KEY_VARIABLE}: expected one key of ASCII text, without spaces")
        arguments.server_keys_file = str(folder / "keys")  # only this user can open the folder
        Path(arguments.server_keys_file).write_text(f'{ANY_SERVER} "{key}"\n')
    upstreams = Upstreams()
    try:
        configure_upstreams(arguments, upstreams)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    return upstreams


def _plan_file(arguments: argparse.Namespace) -> Plan:
    count = len(arguments.urls)
    lines = read_lines(arguments.requests)
    if arguments.combine:
        full_calls = count * arguments.slots * (arguments.combine_limit or DEFAULT_COMBINE_LIMIT)
        concurrency = arguments.concurrency or min(full_calls, MAX_DEFAULT_CONCURRENCY)
        return plan_combining(lines, SystemRandom(), server_count=count, concurrency=concurrency)
    concurrency = arguments.concurrency or REQUESTS_PER_SERVER * count
    return plan_file(lines, SystemRandom(), server_count=count, concurrency=concurrency, repeat=arguments.repeat)


def _plan_chats(arguments: argparse.Namespace, servers: list[Server]) -> Plan:
    models = tuple(dict.fromkeys(arguments.model)) or (choose_model(servers),)
    tokens = min(server.find_context_tokens(model) for server in servers for model in models)
    return plan_chats(
        models,
        SystemRandom(),
        server_count=len(servers),
        context_tokens=tokens,
        concurrency=arguments.concurrency,
        is_context_shared=any(server.shares_context(model) for server in servers for model in models),
        answer_tokens=arguments.answer_tokens,
    )


def _list_serve_arguments(arguments: argparse.Namespace) -> list[str]:
    values = vars(arguments) | {"slo": ",".join(arguments.slo)}
    flags = [f"{flag_name(name)}={values[name]}" for name in PASSED_TO_SERVE if values[name]]
    return [*arguments.urls, *flags, *(["--combine"] if arguments.combine else [])]


def _list_combine_rules(arguments: argparse.Namespace) -> list[CombineRule]:
    profiles = load_profiles(Path(arguments.profiles)) if arguments.profiles else shipped_profiles()
    return [rule for profile in profiles for rule in profile.combine_rules]


def _announce(arguments: argparse.Namespace, plan: Plan) -> None:
    servers = f"{len(arguments.urls)} servers" if len(arguments.urls) > 1 else "1 server"
    heading = (
        f"Comparing Trimtab with least connections on {servers}, for about "
        f"{arguments.duration:g} s, at a concurrency of {plan.concurrency}. Ctrl-C prints the results so far."
    )
    print_safe("\n".join([heading, *plan.description]), sys.stderr)
