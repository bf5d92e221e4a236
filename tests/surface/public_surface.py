"""Lists Trimtab's public surface: names, flags, fields, Redis keys, metrics, routes, manifests and chart values.

    .venv/bin/python tests/surface/public_surface.py

writes those that the manual shows to `surface.txt` before each release. Such an entry may be removed only if
`breaks.txt` lists it, with the reason.
"""

import argparse
import ast
import inspect
import json
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock

from manual_names import Manual

HERE = Path(__file__).parent
ROOT = Path.cwd() if __name__ == "__main__" else HERE.parents[1]
type Entries = Iterator[tuple[str, str]]


def _enum_call(value, names=None, *, module=None, qualname=None, type=None, start=1, boundary=None):  # noqa: A002 - enum's own
    """Stand in for the signature of an enum. It is Python's own, and reported differently by each version."""


# The client library.


def library() -> Entries:
    """Each name with its arguments and what is public in it."""
    reference = import_module("hack.reference.python_api")
    for module in reference.EXPORTING_MODULES:
        home = import_module(module)
        for name in home.__all__:
            yield from described(f"{module}.{name}", getattr(home, name))
    for module in reference.INTEGRATIONS:
        yield module, "module"
        for name, value in vars(import_module(module)).items():
            if getattr(value, "__module__", None) == module and not name.startswith("_"):
                yield from described(f"{module}.{name}", value)
    if (ROOT / "trimtab/integrations/litellm.py").exists():  # LiteLLM is in no environment of the project
        yield "trimtab.integrations.litellm", "module"


def described(name: str, value: Any) -> Entries:
    """A class, function or constant, and all that is public in it."""
    if not inspect.isclass(value):
        yield name, "function" if callable(value) else "value"
        yield from arguments(name, value)
        return
    errors = [base.__name__ for base in value.__mro__[1:] if issubclass(base, Exception)]  # `except` goes by them
    yield name, f"error, also {', '.join(errors)}" if errors else "class"
    if issubclass(value, Enum):
        yield from arguments(name, _enum_call)
    elif not errors and not is_dataclass(value):  # users do not construct the others
        yield from arguments(name, value)
    ours = [base for base in value.__mro__ if base.__module__.startswith("trimtab")]
    made = re.findall(r"\bself\.([a-z]\w*)(?::[^=\n]+)? = ", "".join(map(inspect.getsource, ours)))
    for attribute in sorted(
        {n for base in ours for n in (*vars(base), *getattr(base, "__annotations__", ()))} | {*made}
    ):
        if attribute.startswith("_"):
            continue
        found = inspect.getattr_static(value, attribute, None)
        found = getattr(found, "__func__", found)
        kind = "method" if inspect.isfunction(found) else "attribute"
        yield f"{name}.{attribute}", f"coroutine {kind}" if inspect.iscoroutinefunction(found) else kind
        if inspect.isfunction(found):
            yield from arguments(f"{name}.{attribute}", found, bound=True)


def arguments(name: str, value: Any, *, bound: bool = False) -> Entries:
    """Each argument: how it is given, and its default."""
    if not callable(value):
        return
    for place, given in enumerate(list(inspect.signature(value).parameters.values())[bound:], start=1):
        by_name = given.kind in (given.KEYWORD_ONLY, given.VAR_KEYWORD) or is_dataclass(value)
        default = "required" if given.default is given.empty else f"default {given.default!r}"
        if inspect.isfunction(given.default):  # its repr holds an address, which differs in each process
            default = "default is a function"
        if given.kind in (given.VAR_POSITIONAL, given.VAR_KEYWORD):
            default = "any number"
        if not given.name.startswith("_"):
            yield f"{name}({given.name})", f"{'by name' if by_name else f'argument {place}'}, {default}"


# The command.


def commands() -> Entries:
    """Commands, flags and their choices, as the command itself builds them."""
    built: list[argparse.ArgumentParser] = []

    def caught(parser: argparse.ArgumentParser, *_: Any) -> None:
        built.append(parser)
        raise InterruptedError

    with mock.patch.object(argparse.ArgumentParser, "parse_args", caught), suppress(InterruptedError):
        import_module("trimtab_controller.cli").main(["version"])
    yield from flags("trimtab", built[0])


def flags(name: str, parser: argparse.ArgumentParser) -> Entries:
    """What may stand behind a command."""
    for action in parser._actions:  # argparse tells them nowhere else
        if isinstance(action, argparse._SubParsersAction):
            for command, below in action.choices.items():
                yield f"{name} {command}", "command"
                yield from flags(f"{name} {command}", below)
            continue
        # surface.txt records such a positional argument as required, although it accepts no value too.
        is_open_list = not action.option_strings and action.nargs == "*" and action.default is None
        is_required = action.required or is_open_list
        for flag in action.option_strings or [str(action.metavar or action.dest)]:
            yield (
                f"{name} {flag}",
                f"takes {action.nargs if action.nargs is not None else 1}{', required' * is_required}",
            )
            for choice in action.choices or ():
                yield f"{name} {flag} = {choice}", "choice"


def settings() -> Entries:
    """Environment variables, with the daemon's defaults."""
    yield from literals(r"TRIMTAB_[A-Z_]+", "trimtab", "variable")
    for field in fields(import_module("trimtab_common.settings").Settings):
        yield f"TRIMTAB_{field.name.upper()}", f"default {str(field.default)!r}"


# Policies.


def policies() -> Entries:
    """Each field with its type, range and default."""
    schema = import_module("trimtab_common.policy.jsonschema").policy_schema()
    shared = schema["definitions"]
    yield from below("LoadPolicy", shared["LoadPolicy"], shared)
    yield from below("GpuPool", shared["GpuPool"], shared)


def profiles() -> Entries:
    """List each field of a server's profile, and the shipped profiles, which users extend by name."""
    schema = import_module("trimtab_gateway.profiles.schema").ServerProfile.model_json_schema()
    yield from below("ServerProfile", schema, schema["$defs"])
    shipped = ROOT.glob("gateway/trimtab_gateway/profiles/shipped/*.yaml")
    yield from ((f"profile {file.stem}", "profile") for file in shipped)


def below(path: str, node: Mapping[str, Any], shared: Mapping[str, Any]) -> Entries:
    """The fields and choices under one part of the schema."""
    if "$ref" in node:
        yield from below(path, shared[node["$ref"].rpartition("/")[2]], shared)
    for part in (part for several in ("anyOf", "oneOf", "allOf") for part in node.get(several, ())):
        yield from below(path, part, shared)
    for choice in node.get("enum", [node["const"]] if "const" in node else ()):
        yield f"{path} = {choice}", "choice"
    for mark, inner in (("[]", node.get("items")), (".*", node.get("additionalProperties"))):
        if isinstance(inner, dict):
            yield from below(f"{path}{mark}", inner, shared)
    for name, field in node.get("properties", {}).items():
        yield f"{path}.{name}", f"{takes(field, shared)}{', required' * (name in node.get('required', ()))}"
        yield from below(f"{path}.{name}", field, shared)


def takes(node: Mapping[str, Any], shared: Mapping[str, Any]) -> str:
    """What a field may hold, in one line."""
    words = [takes(shared[node["$ref"].rpartition("/")[2]], shared)] if "$ref" in node else []
    words += [takes(part, shared) for part in node.get("allOf", ())]
    words.append(
        " or ".join(dict.fromkeys(takes(part, shared) for part in (*node.get("anyOf", ()), *node.get("oneOf", ()))))
    )
    words.append(str(node.get("type", "")))
    ranges = (
        "minimum",
        "exclusiveMinimum",
        "maximum",
        "exclusiveMaximum",
        "minLength",
        "maxLength",
        "minItems",
        "default",
    )
    words += [f"{key} {json.dumps(node[key])}" for key in ranges if key in node]
    return " ".join(filter(None, words)) or "anything"


# What is stored, and what is told.


def redis() -> Entries:
    """Keys of a policy and of its queue, and the fields of the ranking."""
    contract = import_module("trimtab.contract")
    keys = contract.Keys("NAMESPACE/NAME")
    for owner in (keys, keys.queue("QUEUE")):
        for name in (name for name, value in vars(type(owner)).items() if isinstance(value, property)):
            at = getattr(owner, name)
            yield from ((key, "key") for key in ((at,) if isinstance(at, str) else at))
    row = contract.Endpoint(
        endpoint="E", instance="I", rank=1, weight=1.0, state="serving", cache_tokens=1, serving_since=1.0, engines=2
    )
    numbers = {"seq": 1, "published_at": 1.0, "valid_for": 1.0, "limit": 1, "retry_after": 1.0}
    optional = {"asleep": True, "wake_seconds": 1.0, "utilisation": 1.0, "llm": True, "prefix_aware": True}
    optional["settings"] = contract.GatewaySettings(True, True, ("M",), contract.Admission(), 2, 1)
    ranking = json.loads(contract.ranking_document(policy="P", panic=False, endpoints=[row], **numbers, **optional))
    yield from ((f"ranking admission.{name}", "field") for name in ranking["admission"])
    yield from ((f"ranking {name}", "field") for name in ranking)
    yield from ((f"ranking endpoints[].{name}", "field") for name in ranking["endpoints"][0])
    scripts = Path(import_module("trimtab").__file__ or "").parent.glob("lua/*.lua")
    yield from ((f"trimtab/lua/{script.name}", "script") for script in scripts)
    yield from literals(r"trimtab:[a-z]+[a-z:]*", "trimtab_controller", "key")


def reported() -> Entries:
    """Metrics with their labels, routes, annotations, Events, and the codes of reasons."""
    registry = import_module("trimtab_controller.report.metrics").Metrics().registry
    for collector in dict.fromkeys(registry._collector_to_names):  # a series without a value is told nowhere else
        (family,) = collector.describe()
        labels = ", ".join(collector._labelnames)
        yield (
            f"{family.name}{'_total' * (family.type == 'counter')}",
            f"{family.type} by {labels}" if labels else family.type,
        )
    yield from literals(r"/[a-z]*[a-z./]*", "trimtab_controller", "route", "report/http.py")
    yield from literals(r"trimtab/(?!v\d)[a-z-]+", "trimtab_controller", "annotation")
    yield from literals(r"x-trimtab-[a-z-]+", "trimtab_gateway", "header")
    yield from literals(r"Trimtab[A-Z][a-z]+", "trimtab_controller", "Event")
    for code in import_module("trimtab_controller.model.reason").Code:
        numbers = sorted(set(re.findall(r"{(\w+)", code.value)))
        yield f"reason {code.name}", f"values {', '.join(numbers) or 'none'}"


def gateway_telemetry() -> Entries:
    """List the gateway's metrics with their labels, and the fields of its access log."""
    page = import_module("hack.reference.metrics").metrics_page().replace("`", "")
    yield from re.findall(r"^\| (trimtab_gateway_\w+) \| (.+?) \|", page, re.MULTILINE)
    for name in import_module("trimtab_gateway.envoy_config.request_log").FIELDS:
        yield f"access log {name}", "field"


def gateway_routes() -> Entries:
    """List the routes that the gateway answers itself, and the prefix that names a service."""
    for api in (
        import_module("trimtab_gateway.jobs.api.single").JobApi,
        import_module("trimtab_gateway.jobs.batches.api").BatchApi,
    ):
        for route in api.routes(mock.Mock()):
            path = re.sub(r"{(\w+):.*}", r"{\1}", route.path.removesuffix("{slash:/?}"))
            yield f"gateway {route.method} {path}", "route"
    dashboard = import_module("trimtab_gateway.dashboard.http")
    with (
        mock.patch.object(dashboard, "bind_sockets", return_value=[None]),
        mock.patch.object(dashboard.Server, "__init__", return_value=None),
    ):
        documents = dashboard.HttpServer("", 0, mock.Mock(), dict)._documents
    yield from ((f"gateway GET {dashboard.PREFIX}{name}", "route") for name in ("", *documents))
    for path, kind in literals(r"/metrics|/services/|/v1/models", "trimtab_gateway", "route"):
        yield f"gateway {path}", kind


def literals(pattern: str, package: str, kind: str, within: str = "**/*.py") -> Entries:
    """Whole texts of this form in a package's source."""
    for path in sorted(Path(import_module(package).__file__ or "").parent.glob(within)):
        source = path.read_text(encoding="utf-8")
        if not re.search(pattern, source):  # parsing every file would take seconds
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and re.fullmatch(pattern, node.value):
                yield node.value, kind


# What lies in the repository.


def files() -> Entries:
    """List kustomize folders and their objects, alerts, chart values, make targets and package extras."""
    for path in sorted(ROOT.glob("manifests/**/*.yaml")):
        text, folder = path.read_text(encoding="utf-8"), path.parent.relative_to(ROOT).as_posix()
        if path.name == "kustomization.yaml":
            yield folder, "component" if "kind: Component" in text else "kustomization"
            continue
        for part in text.split("\n---\n"):
            kind = re.search(r"^kind: *(\w+)", part, re.MULTILINE)
            name = re.search(r"^metadata:\s*(?:\{.*?\b)?name: *([\w.-]+)", part, re.MULTILINE)
            if kind and name:
                yield f"{folder} {kind[1]} {name[1]}", "object"
        yield from ((f"alert {alert}", "alert") for alert in re.findall(r"\balert: *(\w+)", text))
    values = json.loads((ROOT / "charts/trimtab/values.schema.json").read_text(encoding="utf-8"))["properties"]
    yield from ((f"chart {name}", value.get("type", "anything")) for name, value in values.items())
    targets = re.findall(r"^([a-z-]+):.*## ", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)
    yield from ((f"make {target}", "target") for target in targets)
    for project in ("pyproject.toml", "trimtab/pyproject.toml"):
        text = (ROOT / project).read_text(encoding="utf-8")
        extras = text.partition("[project.optional-dependencies]")[2].partition("\n[")[0]
        distribution = re.findall(r'^name = "(.*)"', text, re.MULTILINE)[0]
        yield from ((f"{distribution}[{extra}]", "extra") for extra in re.findall(r"^(\w+) = \[", extras, re.MULTILINE))


def surface() -> dict[str, str]:
    """All of it, by name."""
    parts = (library, commands, settings, policies, profiles, redis, reported, gateway_telemetry, gateway_routes, files)
    return dict(sorted(entry for part in parts for entry in part()))


def read(file: Path) -> dict[str, str]:
    """A file of names, each with what is said of it."""
    lines = file.read_text(encoding="utf-8").splitlines()
    return dict(line.split(": ", 1) for line in lines if line and not line.startswith("#"))


def _takes_as_much(now: str, before: str) -> bool:
    """Return whether all that was accepted still is. A field may gain types or become optional."""
    new_types, *new_suffix = re.split(r"( default .*|, required)$", now, maxsplit=1)
    old_types, *old_suffix = re.split(r"( default .*|, required)$", before, maxsplit=1)
    if ", required" in old_suffix:  # every old use gives a value, so no default can affect it
        old_suffix = new_suffix
    return new_suffix == old_suffix and all(
        any(_type_takes_as_much(new, old) for new in new_types.split(" or ")) for old in old_types.split(" or ")
    )


def _type_takes_as_much(now: str, before: str) -> bool:
    """Return whether old uses still work: an argument may become positional or repeatable, and a range may grow."""
    if (before, now) == ("takes 1", "takes *"):
        return True
    if before.startswith("by name"):
        now = re.sub(r"^argument \d+", "by name", now)
    limits = re.compile(r"(minimum|maximum) (-?\d+)")
    if limits.sub("", now) != limits.sub("", before):
        return False
    return all(
        int(new) <= int(old) if kind == "minimum" else int(new) >= int(old)
        for (kind, new), (_, old) in zip(limits.findall(now), limits.findall(before), strict=True)
    )


def breaks(before: Mapping[str, str], now: Mapping[str, str]) -> dict[str, str]:
    """What somebody who relies on the surface before would miss in this one."""
    found = {
        name: f"was {said!r}, is {now.get(name, 'gone')!r}"
        for name, said in before.items()
        if not _takes_as_much(now.get(name, ""), said)
    }
    for name, said in now.items():
        owner = name.partition("(")[0] if name.endswith(")") else re.sub(r"[. ][^. ]*$", "", name)
        if name not in before and said.endswith("required") and owner in before:
            found[name] = "must now be given"
    return found


def record() -> None:
    """Write what the manual shows to `surface.txt`. An unexplained break stays there, so that the test still fails."""
    today = surface()
    recorded = read(HERE / "surface.txt")
    broken = breaks(recorded, today).keys() - read(HERE / "breaks.txt").keys()
    manual = Manual(ROOT)
    documented = {name: description for name, description in today.items() if manual.shows(name)}
    promised = documented | {name: recorded[name] for name in broken if name in recorded}
    lines = (f"{name}: {description}\n" for name, description in sorted(promised.items()))
    (HERE / "surface.txt").write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    record()
