# Allows https://, host names and base paths in a policy's `instances.endpoint` (docs/servers.md).
# List it after `gateway`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: trimtab-gateway
      spec:
        template:
          spec:
            initContainers:
              - name: picker
                env:
                  - { name: TRIMTAB_SERVER_URLS, value: "true" }
