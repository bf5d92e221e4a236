"""Every kubectl command that Trimtab advises for an HPA, ScaledObject or workload, and the scene that follows it.

`test_advice_under_load.py` runs each row under every deployment tool. `test_advised_commands.py` fails if the manual or
the source has a write that no row lists.
"""

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from support.pages import PAGES, ROOT

GITOPS_PAGE = "docs/gitops.md"
HPA_PAGE = "docs/hpa.md"
TROUBLESHOOTING_PAGE = "docs/troubleshooting.md"
CONTROLLER = "controller/trimtab_controller"
BUILDERS = f"{CONTROLLER}/hpa_documents/advice.py"
"""The module whose functions `*_command` format commands. Each call of one counts as a write."""
WRITE_CHECKS = f"{CONTROLLER}/hpa_documents/write_checks.py"
PRECONDITIONS = f"{CONTROLLER}/decide/replicas/plan/preconditions.py"

_VERBS = (
    "annotate|apply|autoscale|create|delete|edit|label|patch|replace|scale|set|rollout (?:restart|undo|pause|resume)"
)
_WRITE = re.compile(rf"kubectl(?: +-\S+(?: +[^-\s]\S*)?)* +(?:{_VERBS})\b(?:\\\n|[^`\n])*")
_OWN_INSTALLATION = re.compile(r" -k | create (secret|configmap|namespace) ")


@dataclass(frozen=True)
class Write:
    """A command, identified by its file and by a part of its text there.

    Attributes:
        lead_in: for a command in the source, the words that precede it in the message.
    """

    place: str
    marker: str
    lead_in: str = ""

    def find(self) -> list[str]:
        """Return the writes of the file that contain the marker."""
        return [text for text in find_writes(ROOT / self.place) if self.marker in text]


HAND_OVER = Write(GITOPS_PAGE, "annotate hpa")
HAND_OVER_SCALED_OBJECT = Write(GITOPS_PAGE, "annotate scaledobject")
SET_MINIMUM_ONCE = Write(GITOPS_PAGE, "patch scaledobject")
RECORD_MANIFEST = Write(GITOPS_PAGE, "set-last-applied")
SHARE_REPLICAS = Write(GITOPS_PAGE, "replicas.yaml")
PAUSE = Write(HPA_PAGE, "trimtab/paused=true")
RESUME = Write(HPA_PAGE, "trimtab/paused-")
END_CONFLICT = Write(HPA_PAGE, "trimtab/policy-")
FORGET_ORIGINAL = Write(HPA_PAGE, "trimtab/original-")
REMOVE_HOLD = Write(HPA_PAGE, "selectPolicy")
PAUSE_TO_PIN = Write(TROUBLESHOOTING_PAGE, "trimtab/paused=true")
PIN = Write(TROUBLESHOOTING_PAGE, '"minReplicas":4')
UNPIN = Write(TROUBLESHOOTING_PAGE, '"maxReplicas":10')
HAND_BACK = Write(TROUBLESHOOTING_PAGE, "trimtab/policy-")
SCALE_UP = Write(TROUBLESHOOTING_PAGE, "scale deployment")
PIN_KEDA = Write(TROUBLESHOOTING_PAGE, "paused-replicas=")
UNPIN_KEDA = Write(TROUBLESHOOTING_PAGE, "paused-replicas-")

ADOPTED_EVENT_PAUSE = Write(f"{CONTROLLER}/act/hpa.py", "PAUSED", "To stop that: ")
RESTORED_EVENT_PAUSE = Write(f"{CONTROLLER}/hpa_documents/restore.py", "PAUSED", "pause Trimtab first: ")
HOLD_RESUME = Write(WRITE_CHECKS, "pause.by", "to resume: ")
HOLD_HAND_BACK = Write(WRITE_CHECKS, "namespace, mark)", "To hand it back: ")
HOLD_HAND_OVER = Write(WRITE_CHECKS, "ADOPT", "(?:then|but first): ")
HOLD_HAND_OVER_RECREATED = Write(PRECONDITIONS, "ADOPT", "To hand it over: ")
HOLD_RECREATE = Write(PRECONDITIONS, "kubectl autoscale", "To have it back: ")
RAISE_AGAIN = Write(f"{CONTROLLER}/hpa_documents/give_back.py", "set_minimum_command", "To raise it again: ")
APPLY_SCALED_OBJECT = Write(f"{CONTROLLER}/commands/init/scaled_object.py", "apply -f", "then ")

TABLE: dict[str, tuple[Write, ...]] = {
    "pause_and_resume": (PAUSE, RESUME, ADOPTED_EVENT_PAUSE, HOLD_RESUME),
    "take_over_and_hand_back": (PAUSE_TO_PIN, PIN, UNPIN, HAND_BACK),
    "take_over_at_zero": (PAUSE_TO_PIN, PIN, SCALE_UP),
    "end_a_conflict": (RESTORED_EVENT_PAUSE, HOLD_HAND_BACK, END_CONFLICT),
    "follow_the_hold_on_min_replicas": (HOLD_HAND_OVER,),
    "remove_min_replicas": (HAND_OVER,),
    "remove_the_scale_down_hold": (REMOVE_HOLD,),
    "stop_setting_replicas": (RECORD_MANIFEST, SHARE_REPLICAS),
    "migrate_a_scaled_object": (PIN_KEDA, SET_MINIMUM_ONCE, HAND_OVER_SCALED_OBJECT, UNPIN_KEDA),
    "add_a_scaled_object": (SET_MINIMUM_ONCE,),
    "apply_the_scaled_object_of_init": (APPLY_SCALED_OBJECT,),
    "hand_over_a_recreated_hpa": (HOLD_HAND_OVER_RECREATED,),
    "recreate_a_deleted_hpa": (HOLD_RECREATE,),
    "give_up_autoscaling": (),
    "remove_a_policy": (FORGET_ORIGINAL,),
    "uninstall_and_raise_again": (RAISE_AGAIN,),
    "uninstall_keeping_the_bounds": (),
}
"""Scene -> the commands that it must type. A scene also makes the changes to manifests that go with them."""

MENTIONS = {
    (GITOPS_PAGE, "kubectl apply"): "names a deployment tool",
    (GITOPS_PAGE, "kubectl apply --server-side"): "names a deployment tool",
    (TROUBLESHOOTING_PAGE, "kubectl apply --server-side"): "names a deployment tool",
    (GITOPS_PAGE, "kubectl replace"): "warns against it",
    (HPA_PAGE, "kubectl scale"): "says that the HPA undoes it",
    (HPA_PAGE, "kubectl apply"): "names a deployment tool",
    (HPA_PAGE, "kubectl edit"): "names a way to edit by hand, without a command",
    (HPA_PAGE, "kubectl patch"): "names a way to edit by hand, without a command",
    (
        "docs/scale-workers.md",
        """kubectl -n tasks patch deploy/workers -p '{"spec":{"template":{"spec":{"terminationGracePeriodSeconds":600}}}}'""",  # noqa: E501 - as the page has it
    ): "changes neither replicas nor an autoscaler",
}
"""(page, text) -> why it is no advice."""


def advising_files() -> list[Path]:
    """Return the manual's pages, and the source of everything that prints messages."""
    is_for_developers = re.compile(r"CHANGELOG|lab/|tests/").match
    pages = [page for page in PAGES if not is_for_developers(str(page.relative_to(ROOT)))]
    patterns = ("common/**/*.py", "controller/**/*.py", "gateway/**/*.py", "trimtab/**/*.py", "charts/*/*/NOTES.txt")
    return [*pages, *(path for pattern in patterns for path in sorted(ROOT.glob(pattern)))]


@cache
def find_writes(path: Path) -> list[str]:
    """Return a file's kubectl commands that change something other than Trimtab's own installation."""
    text = path.read_text()
    if "kubectl" not in text and "_command" not in text:
        return []
    writes = _source_writes(ast.parse(text), path) if path.suffix == ".py" else _WRITE.findall(text)
    return [write.strip() for write in writes if not _OWN_INSTALLATION.search(write)]


@cache
def _builder_names() -> set[str]:
    return set(re.findall(r"^def (\w+_command)\(", (ROOT / BUILDERS).read_text(), re.MULTILINE))


def _source_writes(node: ast.AST, path: Path) -> Iterator[str]:
    """Yield the commands in the strings below a node, and the calls of builders. Docstrings are not printed."""
    match node:
        case ast.Expr(value=ast.Constant()):
            return
        case ast.FunctionDef(name=name) if path == ROOT / BUILDERS and name in _builder_names():
            return
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if name in _builder_names():
            yield ast.unparse(node)
        case ast.Constant(value=str(text)):
            yield from _WRITE.findall(text)
        case ast.JoinedStr(values=parts):
            yield from _WRITE.findall("".join(str(p.value) if isinstance(p, ast.Constant) else "{}" for p in parts))
            for part in parts:
                if isinstance(part, ast.FormattedValue):
                    yield from _source_writes(part, path)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _source_writes(child, path)
