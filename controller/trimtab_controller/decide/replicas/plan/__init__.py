"""Step 4: plan the write.

1. Check that the HPA may be changed at all (`preconditions`).
2. Propose its `bounds` and targets (`cpu_target`, `concurrency_target`).
3. Limit those by cooldowns, step sizes, pauses and missing data (`guards`). A bound that another tool has lowered is
   restored without these limits (`protection`). `hpa_plan` turns the result into one write.
4. Lower the replicas directly if the HPA cannot (`resize`, within its `stated_behavior`), or name the targets that keep
   too many (`surplus`).
5. Override that plan to stop an idle service, or to wake it (`scale_to_zero`). `usage` and `backlog_usage` say whether
   it is idle.

The same floors also go to KEDA (`keda_metric`) and to a GPU pool (`pool_request`).
`native_zero` adds a floor of one replica under an HPA with `minReplicas: 0`.
"""
