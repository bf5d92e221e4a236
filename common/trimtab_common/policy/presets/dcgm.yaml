summary: 'GPU use of pods, from the DCGM exporter'
metrics: :9400/metrics
source: 'dcgm-exporter etc/default-counters.csv; dcgm-exporter#342'
requires:
  - up
notes:
  - >-
    Works with or without honorLabels, reading the GPU's pod from `pod` or `exported_pod`. The exporter needs the
    kubelet's pod-resources socket to attribute GPUs to pods; without it there is no signal.
  - >-
    Prefers DCGM_FI_PROF_GR_ENGINE_ACTIVE, which is also correct under MIG, to DCGM_FI_DEV_GPU_UTIL. A GPU looks busy
    even at batch size 1, so for LLMs prefer the server's own KV cache usage.
  - >-
    Series are joined to the server's targets (`up`) by namespace and pod, as in the kubernetes preset. When used alone,
    supply the other signals as PromQL.
age: |-
  max by ($by) (
    group by ($by, namespace, pod) (up{$pods})
    * on (namespace, pod) group_left ()
    max by (namespace, pod) (
      label_join(
        label_join(
          timestamp(DCGM_FI_PROF_GR_ENGINE_ACTIVE{exported_pod!=""}) or timestamp(DCGM_FI_DEV_GPU_UTIL{exported_pod!=""}),
          "pod", "", "exported_pod"
        ),
        "namespace", "", "exported_namespace"
      )
      or timestamp(DCGM_FI_PROF_GR_ENGINE_ACTIVE{exported_pod=""})
      or timestamp(DCGM_FI_DEV_GPU_UTIL{exported_pod=""})
    )
  )
queries:
  utilisation: |-
    max by ($by) (
      group by ($by, namespace, pod) (up{$pods})
      * on (namespace, pod) group_left ()
      (
        max by (namespace, pod) (
          label_join(
            label_join(avg_over_time(DCGM_FI_PROF_GR_ENGINE_ACTIVE{exported_pod!=""}[$window]), "pod", "", "exported_pod"),
            "namespace", "", "exported_namespace"
          )
          or avg_over_time(DCGM_FI_PROF_GR_ENGINE_ACTIVE{exported_pod=""}[$window])
        )
        or
        max by (namespace, pod) (
          label_join(
            label_join(avg_over_time(DCGM_FI_DEV_GPU_UTIL{exported_pod!=""}[$window]), "pod", "", "exported_pod"),
            "namespace", "", "exported_namespace"
          )
          or avg_over_time(DCGM_FI_DEV_GPU_UTIL{exported_pod=""}[$window])
        ) / 100
      )
    )
