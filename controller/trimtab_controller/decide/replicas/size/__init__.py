"""Step 2: size the fleet.

The `demand` is computed in one of three ways:

- `by_slots`, for servers with slots behind the gateway. It uses `queueing` theory, within `slot_limits`.
- `by_backlog`, for the workers of a list that have no metrics, within `backlog_growth`.
- `by_capacity`, for all others. It adds the `forecast` and the `reserve`. `unused_replicas` stops its growth.

`schedule`, `due_jobs`, `overload` and `crashes` give floors of their own.
"""
