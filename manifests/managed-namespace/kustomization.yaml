# RBAC that lets a controller in the namespace `trimtab` manage services in another namespace:
# `kubectl apply -n OTHER -k manifests/managed-namespace`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - role.yaml
