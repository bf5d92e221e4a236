summary: 'CPU and memory of pods, from the kubelet (cAdvisor) and kube-state-metrics'
source: 'cadvisor docs/storage/prometheus.md; kube-state-metrics docs, pod-metrics.md'
requires:
  - up
notes:
  - >-
    Needs the kubelet's cAdvisor metrics, kube-state-metrics, and `namespace` and `pod` labels on the server's targets
    (`up`). Kubelet series have no Service label, so they are selected by namespace and matched to servers by pod.
  - >-
    kube-state-metrics must be scraped with honorLabels: true, or its series carry its own namespace and pod.
  - >-
    CPU is the slope over two minutes regardless of the policy's window, because kubelets are scraped every 30 s or less
    often. The slope uses only the samples that exist; a rate would spread them over the whole window, and report about
    half the usage after a one-minute kubelet outage.
  - >-
    There is no CPU signal until the server has been running and scraped for two minutes, or after the kubelet has been
    unreachable for one. Combined with a complete request rate, a partial CPU value would overstate capacity by up to
    two times.
  - >-
    The CPU range is twice the default window, so capacity (request rate ÷ CPU) is overestimated by up to 50 % while
    load rises, and underestimated while it falls. Set `window: 2m` to align them.
  - >-
    CPU and memory are those of the server's container: the one that uses the most memory, apart from native sidecars
    and the proxies of Istio, Linkerd and Knative. Without a limit, it is measured against its request. With neither,
    there is no signal. If the kubelet measures only whole pods, their sidecars count too.
  - >-
    Presets for servers that run one per pod extend this one. When used alone, supply the other signals as PromQL.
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
        max by (namespace, pod, container) (deriv(container_cpu_usage_seconds_total{container!~"|POD",$pods}[2m]))
        / (
          max by (namespace, pod, container) (kube_pod_container_resource_limits{resource="cpu",$pods})
          or max by (namespace, pod, container) (kube_pod_container_resource_requests{resource="cpu",$pods})
        )
        and topk by (namespace, pod) (
          1,
          max by (namespace, pod, container) (
            container_memory_working_set_bytes{container!~"|POD",container!~"(istio|linkerd|queue)-proxy",$pods}
            or deriv(container_cpu_usage_seconds_total{container!~"|POD",container!~"(istio|linkerd|queue)-proxy",$pods}[2m])
          )
          unless on (namespace, pod, container) kube_pod_init_container_info{$pods}
        )
        unless on (namespace, pod, container) (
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
        topk by (namespace, pod) (
          1,
          max by (namespace, pod, container) (
            container_memory_working_set_bytes{container!~"|POD",container!~"(istio|linkerd|queue)-proxy",$pods}
          )
          unless on (namespace, pod, container) kube_pod_init_container_info{$pods}
        )
        / (
          max by (namespace, pod, container) (kube_pod_container_resource_limits{resource="memory",$pods})
          or max by (namespace, pod, container) (kube_pod_container_resource_requests{resource="memory",$pods})
        )
      )
    )
