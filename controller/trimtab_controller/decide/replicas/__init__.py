"""The scaling rule. It sets an HPA's minReplicas, maxReplicas and metric targets; the HPA or KEDA scales within them.

Each tick runs four steps. Each has a folder, which imports only from those before it:

1. `measure` the load, what one replica sustains, and how long a pod takes to start.
2. `size` the fleet for that load, for schedules, and for an overload.
3. `hold` the replicas that should stay although the load needs fewer now.
4. `plan` the write: the bounds and targets, as far as the guards allow.

Start reading at `controller.decide_scaling`. It chooses one of the sizing `methods`, completes the policy
(`effective_spec`, `default_targets`), and runs the steps. What only one method uses is in that method's folder.

A *floor* is a lower bound on the replicas, with its reason. The *demand* is the floor for the arriving load. The
*capacity* is the load that one replica sustains within the SLO. `rules.min` and `rules.max` are the policy's ranges for
the two bounds.
"""
