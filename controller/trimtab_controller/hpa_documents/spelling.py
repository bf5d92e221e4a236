"""How a user wrote the values that Trimtab moves, where a whole number does not say it. Pure.

`trimtab/original` has whole numbers, which decisions compare. Its optional entry `asWritten` has the rest: null for a
bound that was omitted, and the text of a target such as "7.5" or "500m".
"""

import json
from collections.abc import Mapping
from typing import Any

from trimtab_common.kubernetes.quantity import parse_quantity
from trimtab_common.scaler_kinds import BOUNDS, HPA
from trimtab_controller.hpa_documents.parse import ORIGINAL, field_values, original_values
from trimtab_controller.hpa_documents.triggers import REQUESTS, requests_index, requests_text
from trimtab_controller.model.snapshot import HpaView

AS_WRITTEN = "asWritten"


def live_spellings(view: HpaView) -> dict[str, Any]:
    """Return the spellings of the object's current values, by field. `metrics` stands for the target on requests."""
    # The API server fills in an HPA's minimum, so only custom resources can omit a bound.
    spellings: dict[str, Any] = {} if view.scaler == HPA else dict.fromkeys(view.unset)
    index = requests_index(view.metrics)
    if index is not None:
        text = requests_text(view.metrics[index])
        if text != str(field_values(view.spec)["metrics"][REQUESTS]):
            spellings["metrics"] = text
    return spellings


def original_spellings(view: HpaView) -> dict[str, Any]:
    """Return the spellings of the values in `trimtab/original`, by field.

    Earlier releases recorded none, so a value that has not moved since keeps its current spelling.
    """
    original = original_values(view)
    if not original:
        return {}
    recorded = json.loads(view.annotations[ORIGINAL]).get(AS_WRITTEN)
    candidates = [*live_spellings(view).items(), *(recorded.items() if isinstance(recorded, dict) else ())]
    return {field: spelling for field, spelling in candidates if _spells(view, field, spelling, original)}


def _spells(view: HpaView, field: str, spelling: object, values: Mapping[str, Any]) -> bool:
    """Return whether a spelling stands for the field's value. Anyone can edit the annotation, so it may not."""
    if field in BOUNDS:
        default = view.scaler.default_min if field == "minReplicas" else view.scaler.default_max
        return spelling is None and bool(values[field] == default)
    amount = parse_quantity(spelling)
    if field != "metrics" or not amount:
        return False
    return bool(round(amount) == values[field].get(REQUESTS))
