# The chart installs the same files as kustomize: manifests/base and the selected components. Unset values default to those files.

# Controller settings, by the variable names in docs/commands.md. TRIMTAB_REDIS_URL also applies to the gateway. Set the Redis URL, and the Prometheus URL if a policy has `signals`:
#   env: { TRIMTAB_PROMETHEUS_URL: "http://prometheus-operated.monitoring:9090", TRIMTAB_REDIS_URL: "redis://redis.models:6379/0" }
env: {}

# Policy files by name: `--set-file policies.llm=llm.yaml`. If this is empty, create the ConfigMap yourself:
# `kubectl create configmap trimtab-policies --from-file=FOLDER`.
policies: {}

# Components from manifests/components: dashboard, deletion-cost, gateway, gateway-autoscaling, known-names, leader-election, monitoring, network-policy, redis, redis-password, shares.
components: []

# Run a Redis with a volume, in place of TRIMTAB_REDIS_URL. Its password is the key `password` of the existing Secret trimtab-redis.
redis:
  enabled: false
  resources: {}

# One gateway for all services, at http://trimtab-gateway.NAMESPACE (docs/gateway.md).
gateway:
  enabled: false
  # Serve every policy in these namespaces. If this and `policies` are empty: the release's namespace and those in the top-level `namespaces`.
  namespaces: []
  # Or serve only these policies, as namespace/name. A single policy gets every request, whatever its model.
  policies: []
  # The number of pods; 2 if unset.
  replicas: null
  # Autoscale by CPU use, from `replicas` up to this many pods. It needs the metrics server.
  maxReplicas: null
  # Requests and limits of the two containers. Envoy's memory limit must cover its buffers (docs/gateway-reference.md#uploads).
  resources:
    picker: {}
    envoy: {}
  # Names of existing Secrets, whose changes apply without a restart.
  tlsSecret: "" # `tls.crt` and `tls.key`: serve clients over HTTPS, on port 443
  apiKeysSecret: "" # `keys`: the clients' API keys (docs/security.md)
  serverCaSecret: "" # `ca.crt`: the CA of the servers' certificates
  serverKeysSecret: "" # `keys`: the servers' own API keys (docs/servers.md)
  # Allow https://, host names and base paths in the policies' endpoints. The two Secrets for servers imply it.
  serverUrls: false
  # Server profiles by name (docs/profiles.md): `--set-file gateway.profiles.renderer=renderer.yaml`. A change replaces the pods.
  profiles: {}
  # Log each request as a line of JSON, in the container `envoy`.
  accessLog: false
  # Send spans to this OpenTelemetry collector, such as http://otel-collector.monitoring:4318.
  otlpEndpoint: ""
  # Forward commands such as /sleep and weight updates to one server, instead of refusing them.
  forwardFleetCommands: false
  # Accept jobs over HTTP for the policies that have `jobs: {}` (docs/jobs.md). Redis stores them, so it needs persistence.
  jobs: false
  # The URLs that jobs may name as webhooks, and the existing Secret whose key `secret` signs them. A new secret needs a restart.
  jobsWebhookUrls: []
  jobsWebhookSecret: ""
  # More environment variables for `trimtab gateway`, such as OTEL_SERVICE_NAME.
  env: {}
  # More flags for `trimtab gateway` (docs/commands.md), such as "--wait-requests=200".
  extraArgs: []

# Labels for every object. kube-prometheus-stack selects the PodMonitor and alerts by `release: NAME-OF-ITS-RELEASE`.
labels: {}

# Additional namespaces to manage. The release's own namespace is always managed.
namespaces: []

# Overrides the image that was released with this chart.
image: ""

# The controller's requests and limits, such as { limits: { memory: 512Mi } }. All `resources` are merged into the defaults.
resources: {}

# These apply to the pods of the controller, the gateway and Redis. To set one for a single workload, use `patches`.
imagePullSecrets: [] # such as [{ name: registry-login }]
nodeSelector: {}
tolerations: []
affinity: {}

# Patches, each merged into the object of the same kind and name. Lists whose items have a `name` are merged by it; other lists are replaced.
#   - { kind: Deployment, metadata: { name: trimtab }, spec: { template: { spec: { nodeSelector: { pool: system } } } } }
patches: []
