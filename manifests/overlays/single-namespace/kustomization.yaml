# Runs the controller in the same namespace as the services that it manages. List your policies in
# policies/kustomization.yaml, edit the four values, then run `kubectl apply -k manifests/overlays/single-namespace`.
#
# For a gateway, add `components: [../../components/gateway]`, set the Redis URL in that component's deployment.yaml,
# and add this to `patches`:
#  - {target: {kind: Deployment, name: trimtab-gateway}, patch: '[{"op": "replace", "path": "/spec/template/spec/initContainers/0/args/1", "value": "--namespace=models"}]'}
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: models
resources:
  - ../../base
images:
  - { name: trimtab, newName: trimtab, newTag: 0.14.0 }
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: trimtab
      spec:
        template:
          spec:
            containers:
              - name: trimtab
                env:
                  - { name: TRIMTAB_PROMETHEUS_URL, value: "http://prometheus-operated.monitoring:9090" }
                  - { name: TRIMTAB_REDIS_URL, value: "redis://redis.models:6379/0" }
