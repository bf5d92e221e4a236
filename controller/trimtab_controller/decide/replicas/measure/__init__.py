"""Step 1: measure the load and the replicas, as far as several sizing methods need that.

- From the servers' metrics: `load`, to which `admission_load` and `worker_queue` add what is held back before the
  servers. `saturation` detects SLO pressure, and `trial` tries whether replicas relieve it.
- From the gateways' counts: `gateway_traffic`, `traffic_history` and `slot_speed`. These go on under any method.
- From Kubernetes: `warmup` and `rollout`.
"""
