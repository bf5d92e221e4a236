"""The scaling rule. It sets an HPA's minReplicas, maxReplicas and metric targets; the HPA or KEDA scales within them.

Each bound has its own range in the policy: minReplicas moves between `rules.min.floor` and `rules.min.ceiling`, and
maxReplicas between `rules.max.floor` and `rules.max.ceiling`. "The floor" alone means the replicas that are needed now.

Each tick runs these steps, in `controller.decide_scaling`:

1. Learn (`learning`): the arrival rate (`arrival_rate`), the work of a request (`fleet_load`), the work that one
   replica sustains within the SLO (`replica_capacity`, `trial`), and how long a pod takes to start (`warmup`).
2. Compute a floor. `demand` divides the arriving work, with its trend (`forecast`) and reserve (`error_budget`), by
   that capacity, and `stabilization` keeps the count from flapping. `server_queues`, `admission_load`, `crashes`,
   `schedule` and `due_jobs` give floors of their own, and the highest one counts. `unused_replicas` stops the growth.
   For servers with slots behind the gateway, `slots` takes the place of that capacity. `assessment` has both paths.
3. Check that the HPA may be changed at all (`preconditions`).
4. Propose bounds (`bounds`). minReplicas rises to the floor, or by one step under SLO pressure (`saturation`) when
   demand is unknown. It falls one step at a time after a calm period, and never below the recent peak demand.
5. Limit the proposals (`guards`): cooldowns, step sizes, pauses, and no lowering while data is missing.
   A bound that another tool has lowered is restored without these limits (`protection`).
6. Lower the replicas directly if the HPA has no metric for that (`default_targets`, `resize`), or name the targets
   that keep too many (`surplus`).
7. Override that plan to stop an idle service, or to wake it (`scale_to_zero`).

For LLM servers, `hit_rate` makes scale-in gradual while their prefix caches are in use.
`desired` computes the same floor as a metric for KEDA.
"""
