# A load balancer at http://trimtab-gateway (docs/gateway.md). Set the Redis URL and what it serves (a namespace, or policies) in deployment.yaml, and add
# `components: [../../components/gateway]` to an overlay.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - rbac.yaml
  - deployment.yaml
  - service.yaml
  - disruptionbudget.yaml
# The name gets a hash of the contents, so a change restarts the pods: Envoy reads its configuration only at startup.
configMapGenerator:
  - name: trimtab-gateway
    files: [envoy.yaml]
    options:
      labels: { app.kubernetes.io/name: trimtab-gateway }
