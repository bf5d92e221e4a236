"""Generate the client library's reference from its signatures and docstrings."""

import dataclasses
import enum
import inspect
import json
import re
import textwrap
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from hack.reference.markdown import inline, paragraphs

_HEAD = """# Python API

This page lists the public names of the package `trimtab`. The guides to the [balancer](client.md), the
[request queue](queue.md) and its [workers](workers.md) have examples.
"""
EXPORTING_MODULES = ("trimtab", "trimtab.balancer", "trimtab.queue")
"""Modules whose `__all__` is public."""
INTEGRATIONS = ("trimtab.integrations.httpx", "trimtab.integrations.httpx2", "trimtab.integrations.requests")
"""Modules whose own classes are public. That for LiteLLM cannot be imported without it."""
LINE_LENGTH = 88
_SECTION = re.compile(r"(Args|Attributes|Raises|Returns|Yields):\n(.*)", re.DOTALL)


def python_api_page() -> str:
    """Return a section for each module. A name that several modules export is described under the first."""
    sections = []
    described = []
    for module_name in (*EXPORTING_MODULES, *INTEGRATIONS):
        sections.append(f"## {module_name}")
        for name, value in _public_objects(module_name):
            if value not in described:
                described.append(value)
                sections += _class(name, value) if inspect.isclass(value) else _function(f"### {name}", name, value)
    return paragraphs(_HEAD, *sections)


def _public_objects(module_name: str) -> list[tuple[str, Any]]:
    """Return a module's public classes and functions, with exceptions and asyncio variants last."""
    module = import_module(module_name)
    own = [name for name, value in vars(module).items() if inspect.isclass(value) and value.__module__ == module_name]
    names = module.__all__ if module_name in EXPORTING_MODULES else own
    objects = [(name, getattr(module, name)) for name in names if not name.startswith("_")]
    return sorted(objects, key=lambda item: (_is_exception(item[1]), item[0].startswith("Async"), item[0]))


def _is_exception(value: Any) -> bool:
    return inspect.isclass(value) and issubclass(value, BaseException)


def _class(name: str, cls: type) -> Iterator[str]:
    """Yield the description of a class, and of its public methods and properties."""
    yield f"### {name}"
    if _is_exception(cls):
        yield _code(f"class {name}({', '.join(base.__name__ for base in cls.__bases__)})")
    elif issubclass(cls, enum.Enum):
        yield _code("\n".join(f"{name}.{member.name} = {json.dumps(member.value)}" for member in cls))
    elif dataclasses.is_dataclass(cls):
        types = get_annotations(cls, format=Format.STRING)
        fields = [f"    {field.name}: {types[field.name]}" for field in dataclasses.fields(cls) if field.name[0] != "_"]
        yield _code("\n".join([f"class {name}:", *fields]))
    elif inspect.isfunction(cls.__init__):
        yield _code(_signature(f"class {name}", cls.__init__, returns=False))
    yield _docstring(cls.__doc__)
    bases = [base for base in cls.__mro__ if base.__module__.startswith("trimtab")]
    for member_name in sorted({each for base in bases for each in vars(base) if not each.startswith("_")}):
        member = inspect.getattr_static(cls, member_name)
        heading = f"#### {name}.{member_name}"
        if isinstance(member, property):
            yield from (heading, _docstring(member.__doc__))
        elif inspect.isfunction(member):
            yield from _function(heading, member_name, member)
            for base in bases:  # a private base class has no section to which the docstring could refer
                if f"`{base.__name__}.{member_name}`" in (member.__doc__ or ""):
                    yield f"From `{base.__name__}.{member_name}`: {_docstring(getattr(base, member_name).__doc__)}"


def _function(heading: str, name: str, function: Any) -> Iterator[str]:
    """Yield the description of a function or method."""
    keyword = "async def" if inspect.iscoroutinefunction(function) else "def"
    yield from (heading, _code(_signature(f"{keyword} {name}", function)), _docstring(inspect.getdoc(function)))


def _signature(start: str, function: Any, *, returns: bool = True) -> str:
    """Format a signature as it is written in the source, without `self` and private parameters."""
    signature = inspect.signature(function, annotation_format=Format.STRING)
    parts = []
    for parameter in signature.parameters.values():
        if parameter.name == "self" or parameter.name.startswith("_"):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        text = str(parameter.replace(annotation=parameter.empty, default=parameter.empty))
        if parameter.annotation is not parameter.empty:
            text += f": {parameter.annotation}"
        if parameter.default is not parameter.empty:
            text += " = " + re.sub(r"<.*>", "...", repr(parameter.default))
        parts.append(text)
    end = f" -> {signature.return_annotation}" if returns and signature.return_annotation is not signature.empty else ""
    one_line = f"{start}({', '.join(parts)}){end}"
    if len(one_line) <= LINE_LENGTH:
        return one_line
    return "\n".join([f"{start}(", *(f"    {part}," for part in parts), f"){end}"])


def _docstring(text: str | None) -> str:
    """Convert a docstring in Google's style to Markdown."""
    blocks = []
    for block in inspect.cleandoc(text or "").split("\n\n"):
        if section := _SECTION.fullmatch(block):
            items = re.split(r"\n(?=\S)", textwrap.dedent(section[2]))
            bullets = [re.sub(r"^([\w, .]+):", r"`\1`:", item) for item in items]
            blocks += [f"**{section[1]}**", "\n".join(f"- {inline(bullet)}" for bullet in bullets)]
        else:
            blocks.append(_code(textwrap.dedent(block), "text") if block.startswith("    ") else inline(block))
    return paragraphs(*blocks)


def _code(text: str, language: str = "py") -> str:
    return f"```{language}\n{text}\n```"
