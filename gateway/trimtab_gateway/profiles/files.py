"""Reads and validates a user's profiles."""

import logging
from collections.abc import Iterator, Mapping
from pathlib import Path

from pydantic import ValidationError

from trimtab_common.errors import Fault, PolicyError
from trimtab_common.policy import yaml
from trimtab_common.policy.error_messages import describe_error, error_path
from trimtab_common.policy.files import read_path
from trimtab_gateway.profiles.builder import Document
from trimtab_gateway.profiles.catalog import Profiles, shipped_documents
from trimtab_gateway.profiles.profile import OPENAI
from trimtab_gateway.profiles.schema import ServerProfile

log = logging.getLogger("gateway")


def load_profiles(path: Path) -> Profiles:
    """Return the shipped profiles with those of a file or folder. Raise `PolicyError` with each fault's position."""
    faults: list[Fault] = []
    valid: list[tuple[str, yaml.Document, Document]] = []
    for file, source in _read_sources(path, faults):
        try:
            profile = ServerProfile.model_validate(source.value)
        except ValidationError as invalid:
            for error in invalid.errors():
                field = error_path(error)
                cause = describe_error(error, ServerProfile)
                faults.append(Fault(file, source.line_of(field), yaml.dotted(field), cause))
        else:
            valid.append((file, source, profile.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)))
    documents = [document for _, _, document in valid]
    by_name = {**{each["name"]: each for each in reversed(documents)}, **shipped_documents()}
    for file, source, document in () if faults else valid:
        faults += [Fault(file, source.line_of((name,)), name, cause) for name, cause in _check_links(document, by_name)]
    if not (documents or faults):
        faults.append(Fault(str(path), 0, "", "it has no profile; expected *.yaml files with `kind: ServerProfile`"))
    if faults:
        raise PolicyError(tuple(faults))
    return Profiles(documents)


def _read_sources(path: Path, faults: list[Fault]) -> Iterator[tuple[str, yaml.Document]]:
    """Yield each document with its file's name, and collect the faults of the files that cannot be parsed."""
    for file in read_path(path):
        if file.is_skipped:
            log.warning("%s is not read as a profile; only *.yaml and *.yml files in the folder itself are", file.name)
            continue
        sources, own_faults = ((), (file.fault,)) if file.fault else yaml.read_documents(file.data, file.name)
        faults += own_faults
        for source in () if own_faults else sources:
            yield file.name, source


def _check_links(document: Document, by_name: Mapping[str, Document]) -> Iterator[tuple[str, str]]:
    """Yield the field and the cause of each fault that depends on the other profiles."""
    name = document["name"]
    known = ", ".join(sorted(by_name.keys() - {name}))
    if document.get("extends") not in (None, by_name[name].get("extends")):
        yield "extends", f"the profile {name} exists already; leave this out to extend it, or choose another name"
    if by_name[name] is document and not any(document.get("recognise", {}).values()):
        yield "name", f"a new profile needs `recognise`; to extend another, use its name: {known}"
    lineage = [name]
    while parent := by_name[lineage[-1]].get("extends"):
        if parent in lineage:
            yield "extends", f"{' extends '.join([*lineage, parent])}, which is a cycle"
            return
        if parent not in by_name:
            yield "extends", f"unknown profile {parent!r}; expected one of {known}"
            return
        lineage.append(parent)
    if OPENAI not in lineage and (document.get("llm") or "model" in document.get("recognise", {})):
        yield "name", f"`llm` and `recognise.model` need `extends: {OPENAI}`"
