"""Step 1: measure the load and the replicas.

- From the servers' metrics: `arrival_rate` and `fleet_load`. `admission_load` and `worker_queue` add what is held back
  before the servers, and `waiting` decides whether the replicas are full. `replica_capacity` and `trial` learn the
  capacity from that, and `saturation` detects SLO pressure.
- From the gateways' counts: `gateway_traffic`, `traffic_history`, `slot_speed` and `open_work`.
- From Kubernetes: `warmup` and `rollout`.
"""
