"""Policy files to validated policies: every fault of every file in one pass, each with file, line and field."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from pathlib import Path

from pydantic import ValidationError

from trimtab_controller.errors import Fault, PolicyError
from trimtab_controller.policy.cross_validation import (
    Source,
    claims_of,
    clash_faults,
    empty_faults,
    ordering_faults,
    preset_faults,
)
from trimtab_controller.policy.error_messages import field_of, in_words
from trimtab_controller.policy.files import PolicyFile, read_path
from trimtab_controller.policy.lint import lint
from trimtab_controller.policy.migrations import brought_up_to_date
from trimtab_controller.policy.normalize import normalize
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.policy.yaml import Document, read_documents, shown


@dataclass(frozen=True, slots=True)
class LoadedPolicy:
    """A valid policy, and how it was written."""

    policy: LoadPolicy
    source: Source

    @property
    def file(self) -> str:
        """The file that it stands in."""
        return self.source.file


@dataclass(frozen=True, slots=True)
class Loaded:
    """What may be in force, and every fault of the files.

    Args:
        policies: those that are valid and in conflict with no other one.
        faults: in the order of file and line; likewise `warnings`, which stop nothing.
    """

    policies: tuple[LoadedPolicy, ...] = ()
    faults: tuple[Fault, ...] = ()
    warnings: tuple[Fault, ...] = ()


def load_paths(paths: Sequence[Path]) -> Loaded:
    """These files and folders, taken as one set. Never raises."""
    files: dict[str, PolicyFile] = {}
    for path in paths:
        for file in read_path(path):
            if not file.is_skipped or file.name not in files:  # another argument may name a skipped file
                files[file.name] = file
    return settle(tuple(files.values()))


def parse(files: Sequence[PolicyFile]) -> tuple[LoadedPolicy, ...]:
    """The policies in these files.

    Raises:
        PolicyError: with every fault of every file, in the order of file and line.
    """
    loaded = settle(files)
    if loaded.faults:
        raise PolicyError(loaded.faults)
    return loaded.policies


def settle(files: Sequence[PolicyFile], last: Sequence[LoadedPolicy] = ()) -> Loaded:
    """The policies that may be in force together. Each one stands alone: a fault stops the one that has it.

    Args:
        last: what was in force until now. The last version of one that is faulty now stays, and what a policy already has
            (its name, workload, queue) no other one can take from it.
    """
    valid, sources, faults, warnings = _read(files)
    places = {item.source.place for item in valid}
    chosen = [*valid, *(old for old in last if old.source.place not in places and _is_faulty(old.source, faults))]
    holders = {claim: old.source.place for old in last for claim in claims_of(old.source)}
    read = {id(item.source) for item in valid}
    # Faulty ones are compared too, after the valid ones: a user sees every fault in one pass.
    ordered = sorted(sources, key=lambda source: id(source) not in read)
    faults += [conflict.fault for conflict in clash_faults(ordered, holders)]
    spare = {old.source.place: old for old in last if old.source.place in places}
    while conflicts := tuple(clash_faults([item.source for item in chosen], holders)):
        faults += [conflict.fault for conflict in conflicts if id(conflict.source) in read]
        stopped = {id(conflict.source): conflict.source.place for conflict in conflicts}
        back = [spare.pop(place) for place in set(stopped.values()) if place in spare]
        chosen = [item for item in chosen if id(item.source) not in stopped] + back
    order = {file.name: place for place, file in enumerate(files)}
    return Loaded(
        tuple(sorted(chosen, key=lambda item: (order.get(item.file, -1), item.source.document.line))),
        _in_order(faults, order),
        _in_order(warnings, order),
    )


def _in_order(faults: Sequence[Fault], order: Mapping[str, int]) -> tuple[Fault, ...]:
    unique = dict.fromkeys(replace(fault, message=shown(fault.message, 1000)) for fault in faults)
    return tuple(sorted(unique, key=lambda fault: (order.get(fault.file, -1), astuple(fault))))


def as_text(policies: Sequence[LoadedPolicy]) -> str:
    """These policies as their authors wrote them, for `from_text`."""
    sources = [item.source for item in policies]
    return json.dumps([[source.file, source.document.line, _without_labels(source)] for source in sources])


def _without_labels(source: Source) -> dict[str, object]:
    """Drop labels and annotations, which have no effect and may be large or confidential."""
    metadata = {key: value for key, value in source.get("metadata").items() if key not in {"labels", "annotations"}}
    return {**source.document.value, "metadata": metadata}


def from_text(text: str) -> tuple[LoadedPolicy, ...]:
    """What `as_text` was given, each validated anew; what is not valid is left out, whatever it is."""
    policies = []
    with contextlib.suppress(Exception):
        for file, line, value in json.loads(text):
            with contextlib.suppress(Exception):
                item, _ = _load(Source(str(file), Document(value, int(line), {})))
                policies += [] if item is None else [item]
    return tuple(policies)


def _read(files: Sequence[PolicyFile]) -> tuple[list[LoadedPolicy], list[Source], list[Fault], list[Fault]]:
    """The valid policies, all that are policies at all, and the faults and warnings that each document has by itself."""
    valid: list[LoadedPolicy] = []
    sources: list[Source] = []
    faults: list[Fault] = []
    warnings: list[Fault] = []
    for file in files:
        if file.fault is not None:
            (warnings if file.is_skipped else faults).append(file.fault)
            continue
        documents, unreadable = read_documents(file.data, file.name)
        faults += unreadable
        if not documents and not unreadable:
            faults.append(Fault(file.name, 1, "", "the file holds no policy"))
        for written in documents:
            # The upgrade compares values, so it needs them normalized. The fields that it renames need a second pass.
            document, outdated = brought_up_to_date(normalize(written), file.name)
            source = Source(file.name, normalize(document) if outdated else document)
            warnings += [replace(warning, policy=shown(source.key)) for warning in outdated]
            if source.get("kind") == "Budget":
                continue
            item, own_faults = _load(source)
            faults += own_faults
            if item is not None:
                valid.append(item)
                warnings += lint(source)
            if isinstance(document.value, dict):
                sources.append(source)
    return valid, sources, faults, warnings


def _is_faulty(old: Source, faults: Sequence[Fault]) -> bool:
    """Whether an older version's file, folder or policy has a fault now: then it has not been taken away."""
    return any(fault.file in (old.file, str(Path(old.file).parent)) or fault.policy == old.key for fault in faults)


def _load(source: Source) -> tuple[LoadedPolicy | None, list[Fault]]:
    own_faults, policy = _validate(source)
    faults = [replace(fault, policy=shown(source.key)) for fault in (*source.document.faults, *own_faults)]
    return (LoadedPolicy(policy, source) if policy is not None and not faults else None), faults


def _validate(source: Source) -> tuple[list[Fault], LoadPolicy | None]:
    document = source.document
    if not isinstance(document.value, dict):
        return [Fault(source.file, document.line, "", f"a policy is a mapping of fields, not {_kind(document)}")], None
    faults = [*preset_faults(source), *empty_faults(source)]
    try:
        return faults, LoadPolicy.model_validate(document.value)
    except ValidationError as error:
        details = error.errors(include_url=False)
    places = {field_of(detail) for detail in details}
    faults += [source.fault(field_of(one), in_words(one)) for one in details if field_of(one) not in document.faulty]
    faults += ordering_faults(source, places)
    return faults, None


def _kind(document: Document) -> str:
    return "a list" if isinstance(document.value, list) else f"just {shown(str(document.value))}"
