summary: 'CPU and memory of pods, from the kubelet (cAdvisor) and kube-state-metrics'
source: 'cadvisor docs/storage/prometheus.md; kube-state-metrics docs, pod-metrics.md'
requires:
  - up
notes:
  - >-
    Needs the kubelet's cAdvisor metrics, kube-state-metrics, and targets (`up`) of the server that carry
    `namespace` and `pod`. Kubelet series know no Service: they are found by namespace, and an instance takes those
    of its own pod.
  - >-
    kube-state-metrics must be scraped with honorLabels: true, or its series carry its own namespace and pod.
  - >-
    CPU is the slope over two minutes whatever the policy's window, because kubelets are scraped every 30 s or more
    seldom. It is that of the samples there are: a rate would spread them over the whole window, and read little more
    than half when the kubelet is lost for a minute.
  - >-
    There is no CPU until the server has answered its scrapes, and its containers have run, for these two minutes, and
    none once the kubelet has been lost for one. Beside a request rate that is whole already, half the CPU would look
    like twice the capacity.
  - >-
    CPU covers twice the time of the default window. So request rate ÷ CPU reads the capacity up to half too high while the
    load rises, and too low while it falls. With `window: 2m` both cover the same time.
  - >-
    A container without a limit counts by its request, and one without either not at all. Where most of the use is by
    such containers, as with limits of the whole pod, there is no CPU or memory signal.
  - >-
    Presets of servers that run one per pod include this one; on its own it suits a policy with PromQL for the
    rest.
age: |-
  max by ($by) (
    group by ($by, namespace, pod) (up{$pods})
    * on (namespace, pod) group_left ()
    max by (namespace, pod) (timestamp(container_memory_working_set_bytes{container!~"|POD",$pods}))
  )
queries:
  cpu: |-
    max by ($by) (
      group by ($by, namespace, pod) (
        up{$pods}
        and avg_over_time(up{$pods}[2m]) >= 0.85
        and max_over_time(up{$pods}[1m] offset 2m) == 1
      )
      * on (namespace, pod) group_left ()
      (
        (
          sum by (namespace, pod) (
            max by (namespace, pod, container) (deriv(container_cpu_usage_seconds_total{container!~"|POD",$pods}[2m]))
            and on (namespace, pod, container) (
              kube_pod_container_resource_limits{resource="cpu",$pods}
              or kube_pod_container_resource_requests{resource="cpu",$pods}
              or kube_pod_init_container_resource_limits{resource="cpu",$pods}
            )
          )
          >= 0.5 * sum by (namespace, pod) (max by (namespace, pod, container) (deriv(container_cpu_usage_seconds_total{container!~"|POD",$pods}[2m])))
        )
        / sum by (namespace, pod) (
          (
            max by (namespace, pod, container) (kube_pod_container_resource_limits{resource="cpu",$pods})
            or max by (namespace, pod, container) (kube_pod_container_resource_requests{resource="cpu",$pods})
            or max by (namespace, pod, container) (kube_pod_init_container_resource_limits{resource="cpu",$pods})
          )
          and on (namespace, pod, container) last_over_time(container_cpu_usage_seconds_total{container!~"|POD",$pods}[2m])
        )
        unless group by (namespace, pod) (
          count_over_time(container_cpu_usage_seconds_total{container!~"|POD",$pods}[2m])
          unless (
            last_over_time(container_cpu_usage_seconds_total{container!~"|POD",$pods}[1m])
            and last_over_time(container_cpu_usage_seconds_total{container!~"|POD",$pods}[90s] offset 2m)
            unless resets(container_cpu_usage_seconds_total{container!~"|POD",$pods}[2m]) > 0
          )
        )
      )
    )
  memory: |-
    max by ($by) (
      group by ($by, namespace, pod) (up{$pods})
      * on (namespace, pod) group_left ()
      (
        (
          sum by (namespace, pod) (
            max by (namespace, pod, container) (container_memory_working_set_bytes{container!~"|POD",$pods})
            and on (namespace, pod, container) (
              kube_pod_container_resource_limits{resource="memory",$pods}
              or kube_pod_container_resource_requests{resource="memory",$pods}
              or kube_pod_init_container_resource_limits{resource="memory",$pods}
            )
          )
          >= 0.5 * sum by (namespace, pod) (max by (namespace, pod, container) (container_memory_working_set_bytes{container!~"|POD",$pods}))
        )
        / sum by (namespace, pod) (
          (
            max by (namespace, pod, container) (kube_pod_container_resource_limits{resource="memory",$pods})
            or max by (namespace, pod, container) (kube_pod_container_resource_requests{resource="memory",$pods})
            or max by (namespace, pod, container) (kube_pod_init_container_resource_limits{resource="memory",$pods})
          )
          and on (namespace, pod, container) container_memory_working_set_bytes{container!~"|POD",$pods}
        )
      )
    )
