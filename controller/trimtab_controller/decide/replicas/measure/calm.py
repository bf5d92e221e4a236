"""Judge whether a service is calm. A scale-down needs `steps.lowerEvery` of calm without interruption."""

from trimtab_controller.decide.outliers import failing_error_ratio
from trimtab_controller.decide.replicas.measure.load import Load, queue_length
from trimtab_controller.decide.replicas.measure.saturation import why_replicas_did_not_help
from trimtab_controller.decide.view import GAP_INTERVALS, ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ReplicasState


def why_not_calm(view: ServiceView, load: Load, state: ReplicasState, pressure: Reason | None) -> Reason | None:
    """Return what restarts the calm period that precedes a scale-down, or None if nothing does in this tick."""
    level = load.level
    spec = view.policy.spec
    # Like a skipped tick, a single tick with missing data does not end a calm period.
    if state.data_complete_at < view.now - GAP_INTERVALS * spec.interval:
        return Code.MissingData(what="; ".join(level.missing))
    # A few errors can last for days, and keep no replicas. Many errors mean that the observed load is too low.
    if level.errors is not None and level.errors > failing_error_ratio(spec):
        return Code.ErrorsExceeded(errors=level.errors, slo=spec.slo.errors)
    if load.has_server_backlog:
        return Code.ServerBacklog(waiting=load.in_servers, instance=max(view.serving, key=queue_length).name)
    need = level.slow or pressure
    return need if need and why_replicas_did_not_help(load, state) is None else None
