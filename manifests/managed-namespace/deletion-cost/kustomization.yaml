# The component deletion-cost for another namespace: `kubectl apply -n OTHER -k manifests/managed-namespace/deletion-cost`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - role.yaml
