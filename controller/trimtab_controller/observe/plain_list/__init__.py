"""Read the tasks that policies name as their `backlog`, from Redis alone. Start reading at `follower.py`."""

from trimtab_controller.observe.plain_list.heartbeats import with_running_tasks
from trimtab_controller.observe.plain_list.reader import BacklogReader

__all__ = ["BacklogReader", "with_running_tasks"]
