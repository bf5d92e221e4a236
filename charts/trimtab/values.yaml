# The chart installs the same files as kustomize: manifests/base and the selected components. Unset values default to those files.

# Controller settings, by the variable names in docs/operate.md. TRIMTAB_REDIS_URL also applies to the gateway. Set at least the Prometheus and Redis URLs:
#   env: { TRIMTAB_PROMETHEUS_URL: "http://prometheus-operated.monitoring:9090", TRIMTAB_REDIS_URL: "redis://redis.models:6379/0" }
env: {}

# Policy files by name: `--set-file policies.llm=llm.yaml`. If this is empty, create the ConfigMap yourself:
# `kubectl create configmap trimtab-policies --from-file=FOLDER`.
policies: {}

# Components from manifests/components: dashboard, gateway, known-names, leader-election, monitoring, network-policy, redis-password, shares.
components: []

# Labels for every object. kube-prometheus-stack selects the PodMonitor and alerts by `release: NAME-OF-ITS-RELEASE`.
labels: {}

# Additional namespaces to manage. The release's own namespace is always managed.
namespaces: []

# Overrides the image that was released with this chart.
image: ""

# Patches, each merged into the object of the same kind and name. Lists whose items have a `name` are merged by it; other lists are replaced.
#   - { kind: Deployment, metadata: { name: trimtab }, spec: { template: { spec: { nodeSelector: { pool: system } } } } }
patches: []
