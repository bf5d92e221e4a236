"""The rule for servers with slots behind the gateway. It needs no metrics from the servers, no probing and no trials.

`history` keeps the gateways' counts, and `speed` derives how long a request holds a slot. `scope` says which services
the rule covers, `demand` computes their replicas with `queueing`, and `limits` stops growth that would not help.
"""
