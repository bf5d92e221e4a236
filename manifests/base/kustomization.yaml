# A minimal controller installation. Apply an overlay, or apply this directly with `kubectl apply -n NAMESPACE -k manifests/base`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - serviceaccount.yaml
  - role.yaml
  - deployment.yaml
  - service.yaml
  - ../../policies # the ConfigMap trimtab-policies
images:
  - name: trimtab
    newName: trimtab
    newTag: 0.14.0
