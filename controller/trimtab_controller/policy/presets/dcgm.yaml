summary: 'GPU use of pods, from the DCGM exporter'
metrics: :9400/metrics
source: 'dcgm-exporter etc/default-counters.csv; dcgm-exporter#342'
requires:
  - up
notes:
  - >-
    Works with honorLabels on or off: the pod that uses the GPU is in `pod` or in `exported_pod`. Without the
    kubelet's pod-resources socket the exporter knows no pods, and there is no signal.
  - >-
    Prefers DCGM_FI_PROF_GR_ENGINE_ACTIVE, which is right under MIG too, to DCGM_FI_DEV_GPU_UTIL. A GPU looks busy
    at batch size 1, so for LLMs prefer the server's own KV-cache use.
  - >-
    Series are joined to the server's targets (`up`) by namespace and pod, as in the preset kubernetes. On its own
    it suits a policy with PromQL for the rest.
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
