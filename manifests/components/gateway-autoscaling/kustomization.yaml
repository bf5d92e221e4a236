# Scales the gateway by its CPU use (docs/gateway.md); needs the metrics server. Add it after the gateway:
# `components: [../../components/gateway, ../../components/gateway-autoscaling]`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - hpa.yaml
patches:
  - target: { kind: Deployment, name: trimtab-gateway }
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: trimtab-gateway
      spec:
        replicas: null # or each apply would undo the HPA's decision
