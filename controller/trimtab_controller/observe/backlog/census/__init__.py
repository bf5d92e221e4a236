"""Complete a backlog's reading with what its broker shows of the policy's own pods. No I/O."""

from trimtab_controller.observe.backlog.census.census import WorkerCensus

__all__ = ["WorkerCensus"]
