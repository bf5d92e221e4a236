# The runbooks are in docs/alerts.md; the release workflow makes their URLs absolute. Tested with promtool in tests/unit/manifests.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: trimtab
  labels: { app.kubernetes.io/name: trimtab }
spec:
  groups:
    - name: trimtab
      rules:
        - alert: TrimtabAbsent
          expr: absent(trimtab_build_info)
          for: 5m
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtababsent
            summary: No Trimtab is scraped; clients and HPAs go on with its last values.
        - alert: TrimtabNoLeader
          expr: sum by (namespace) (trimtab_leader) < 0.9999 # with sharding, the fractions do not sum to exactly 1
          for: 2m
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtabnoleader
            summary: No replica of Trimtab in {{ $labels.namespace }} leads all policies, so some or all are not written.
        - alert: TrimtabTwoLeaders
          expr: sum by (namespace) (trimtab_leader) > 1.0001
          for: 2m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabtwoleaders
            summary: "Replicas of Trimtab in {{ $labels.namespace }} act on the same policies; Redis accepts the writes of one only."
        - alert: TrimtabTickStale
          expr: time() - trimtab_last_tick_timestamp_seconds > 75 + 3 * trimtab_interval_seconds
          for: 1m
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtabtickstale
            summary: Trimtab's last tick on {{ $labels.pod }} ended {{ $value | humanizeDuration }} ago.
        - alert: TrimtabTicksMissed
          expr: increase(trimtab_ticks_missed_total[15m]) > 3
          for: 5m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabticksmissed
            summary: Ticks on {{ $labels.pod }} last longer than the interval.
        - alert: TrimtabPolicyRejected
          expr: trimtab_policy_load_success == 0
          for: 5m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabpolicyrejected
            summary: A policy file is faulty; its last good version stays in force, if there was one. trimtab_policy_faults and the log name it.
        - alert: TrimtabDependencyDown
          expr: trimtab_dependency_up == 0
          for: 5m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabdependencydown
            summary: "{{ $labels.system }} does not answer Trimtab on {{ $labels.pod }}; nothing is lowered meanwhile."
        - alert: TrimtabActionsFailing
          expr: increase(trimtab_actions_total{result="failed"}[10m]) > 3
          for: 5m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabactionsfailing
            summary: Writes by {{ $labels.actuator }} fail on {{ $labels.pod }}.
        - alert: TrimtabHeld
          # Excludes intentional holds (paused, at zero, owned by another controller), cooldowns, and the next alert.
          expr: trimtab_held{reason!~"Paused|LeftAlone|AtZero|NoUtilization|NotCounted|GpuPoolNoMargin|KeptByTrigger|CpuTargetPreventsBatches|Cooldown|NotCalm|RecentDemand|OpenWork|SurgeReserve|SlotsNotKnown|UntilTasksLeave|TasksScheduled|QueuedInServers|RollingOut|GradualScaleIn|ReplicasComing|Unused|Asleep|LeavingSleep|SurplusReplicas"} == 1
          for: 30m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabheld
            summary: "{{ $labels.policy }}: {{ $labels.actuator }} is held for half an hour ({{ $labels.reason }}). `trimtab explain {{ $labels.policy }}` says why, and what to type."
        - alert: TrimtabSurplusReplicas
          expr: max by (namespace, policy, metric, edit) (trimtab_surplus_replicas) > 0
          for: 30m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabsurplusreplicas
            summary: "{{ $labels.policy }}: the target on {{ $labels.metric }} keeps {{ $value }} replicas that the load does not need. To end that, {{ $labels.edit }}."
        - alert: TrimtabRankingExpired
          expr: max by (namespace, policy) (trimtab_ranking_expires_timestamp_seconds) < time()
          for: 1m
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtabrankingexpired
            summary: "{{ $labels.policy }}: the ranking in Redis has expired; clients spread evenly."
        - alert: TrimtabForeignWrite
          expr: increase(trimtab_actions_total{result="replaced"}[15m]) > 0
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtabforeignwrite
            summary: Something else writes Trimtab's keys in Redis; the log line `replaced` on {{ $labels.pod }} names them.
        - alert: TrimtabSloViolated
          # A default target is not a promise to anyone. An objective that is not measured has no series.
          expr: max by (namespace, policy, objective) (trimtab_slo_violated == 1 and trimtab_slo_stated == 1)
          for: 10m
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtabsloviolated
            summary: "{{ $labels.policy }}: slo.{{ $labels.objective }} has been violated for 10 minutes. `trimtab explain {{ $labels.policy }}` says what has been done."
        - alert: TrimtabOverloaded
          expr: trimtab_panic == 1 or trimtab_overloaded == 1
          for: 10m
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtaboverloaded
            summary: "{{ $labels.policy }}: most instances fail, or more replicas are needed and none can be added."
        - alert: TrimtabGpuPoolTooSmall
          expr: max by (namespace, pool) (trimtab_gpu_pool_missing_gpus) > 0
          for: 10m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabgpupooltoosmall
            summary: The GPU pool {{ $labels.pool }} is too small; its models need {{ $value }} more GPUs.
        - alert: TrimtabJournalLosesRecords
          expr: increase(trimtab_journal_records_total{result="lost"}[15m]) > 0
          for: 5m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabjournallosesrecords
            summary: The journal on {{ $labels.pod }} cannot be written.
        - alert: TrimtabGatewayRefusing
          # Each request is either refused or gets a pick. Their labels differ, so `or` keeps the series of both.
          expr: >-
            sum by (namespace, policy) (rate(trimtab_gateway_refused_total{reason!="yielded"}[5m]))
            / sum by (namespace, policy) (rate(trimtab_gateway_refused_total[5m]) or rate(trimtab_gateway_picks_total[5m]))
            > 0.05
          for: 10m
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtabgatewayrefusing
            summary: "{{ $labels.policy }}: the gateway refuses {{ $value | humanizePercentage }} of the requests."
        - alert: TrimtabGatewayLongWaits
          # A wait is long if it makes the request miss its SLO, so one threshold fits every service.
          expr: >-
            sum by (namespace, policy) (rate(trimtab_gateway_late_total[5m]))
            / sum by (namespace, policy) (rate(trimtab_gateway_wait_seconds_count[5m]))
            > 0.05
          for: 10m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabgatewaylongwaits
            summary: "{{ $labels.policy }}: {{ $value | humanizePercentage }} of the admitted requests miss the SLO because they waited at the gateway."
        - alert: TrimtabServiceHangs
          # The gateway has already judged by the service's own times.
          expr: max by (namespace, policy) (trimtab_gateway_hung) == 1
          for: 2m
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtabservicehangs
            summary: "{{ $labels.policy }}: no request or job has been answered for unusually long."
        - alert: TrimtabAdmissionNotShared
          expr: min by (namespace, pod) (trimtab_gateway_admission_shared) == 0
          for: 5m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabadmissionnotshared
            summary: The gateway {{ $labels.pod }} cannot use Redis for admission control, so the fleet-wide limit is only approximate.
        - alert: TrimtabGatewayBypassed
          expr: sum by (namespace, pod) (increase(envoy_http_ext_proc_failure_mode_allowed{container="envoy", pod=~"trimtab-gateway-.*"}[5m])) > 0
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabgatewaybypassed
            summary: The gateway {{ $labels.pod }} has passed requests on without its picker, so without admission control or cache-aware routing.
        - alert: TrimtabJobQueuePaused
          expr: max by (namespace, policy, cause) (trimtab_gateway_job_queue_paused) == 1
          for: 10m
          labels: { severity: warning }
          annotations:
            runbook_url: docs/alerts.md#trimtabjobqueuepaused
            summary: "{{ $labels.policy }}: jobs have been held back for 10 minutes by an {{ $labels.cause }}."
        - alert: TrimtabJobStorageFull
          # Full storage has room for a moment whenever something is deleted.
          expr: max by (namespace) (max_over_time(trimtab_gateway_job_storage_full[3m])) == 1
          for: 5m
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtabjobstoragefull
            summary: The storage for jobs is full, so new jobs are refused.
        - alert: TrimtabJobStorageDown
          expr: min by (namespace, pod) (trimtab_gateway_job_storage_up) == 0
          for: 5m
          labels: { severity: critical }
          annotations:
            runbook_url: docs/alerts.md#trimtabjobstoragedown
            summary: The gateway {{ $labels.pod }} cannot read its jobs, so it neither accepts nor runs any.
