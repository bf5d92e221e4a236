# Forwards commands such as /sleep and weight updates to one server, instead of refusing them.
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
                  - { name: TRIMTAB_FORWARD_FLEET_COMMANDS, value: "true" }
