"""Step 1: measure the load and the replicas.

- From the servers' metrics: `arrival_rate`, `fleet_load` and `waiting`. `admission_load` adds what the gateways
  hold back. `replica_capacity` and `trial` learn the capacity from that, and `saturation` detects SLO pressure.
- From the gateways' counts: `gateway_traffic`, `traffic_history`, `slot_speed` and `open_work`.
- From Kubernetes: `warmup` and `rollout`.
"""
