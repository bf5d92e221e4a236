"""The scaling rule. It sets an HPA's minReplicas, maxReplicas and metric targets; the HPA or KEDA scales within them.

Each bound has its own range in the policy: minReplicas moves between `rules.min.floor` and `rules.min.ceiling`, and
maxReplicas between `rules.max.floor` and `rules.max.ceiling`. "The floor" alone means the replicas that are needed now.

Each tick runs these steps, in `controller.decide`:

1. Learn (`learning`): the arrival rate (`arrival_rate`), the throughput that one replica sustains within the SLO
   (`replica_capacity`, based on the fleet's `headroom`, and relearned after a `rollout`),
   and how long a pod takes to start (`warmup`).
2. Compute a floor. `demand` divides the forecast arrival rate (`forecast`) by the capacity of one replica.
   `growth_limit` waits for the effect of a new load, and `stabilization` keeps the count from flapping.
   `error_budget` keeps replicas for load that returns faster than they start. `batch_limit` bounds these margins.
   `schedule` and `due_jobs` give floors of their own, and the highest one counts.
3. Check that the HPA may be changed at all (`preconditions`).
4. Propose bounds (`bounds`). minReplicas rises to the floor, or by one step under SLO pressure (`saturation`) when
   demand is unknown. It falls one step at a time after a calm period, and never below the recent peak demand.
5. Limit the proposals (`guards`): cooldowns, step sizes, pauses, and no lowering while data is missing.
   A bound that another tool has lowered is restored without these limits (`protection`).

For LLM servers, `hit_rate` adapts the capacity to the prefix cache hit rate, and makes scale-in gradual.
`scale_to_zero.decide` is the entry point. It wraps all of this, and overrides the plan for an idle service.
`desired` computes the same floor as a metric for KEDA.
"""
