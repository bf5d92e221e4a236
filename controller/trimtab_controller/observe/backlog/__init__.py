"""Read the tasks that policies name as their `backlog`, and what their broker shows of the workers."""

from trimtab_controller.observe.backlog.reader import BacklogReader

__all__ = ["BacklogReader"]
