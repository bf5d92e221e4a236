"""The metrics that show that a store has, or once had, a model server."""

from trimtab_common.policy.presets import load_preset, preset_names
from trimtab_controller.commands.init.discovery import DISTINGUISHING_METRICS, GENERIC_PRESETS
from trimtab_controller.observe.prometheus.spelling import respelled_preset, spellings_of


def identifying_metrics() -> set[str]:
    """Return one metric for each kind of model server that discovery knows, in every spelling."""
    names = (name for name in preset_names() if load_preset(name).port or name in GENERIC_PRESETS)
    presets = (respelled_preset(name, spelling) for name in names for spelling in spellings_of(name))
    return {DISTINGUISHING_METRICS.get(preset.name, preset.requires)[0] for preset in presets} - {"up"}
