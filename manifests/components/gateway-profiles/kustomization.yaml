# Adds your own kinds of server, from the ConfigMap `trimtab-profiles` (docs/profiles.md). List it after `gateway`.
# Profiles are read at the start, so create the ConfigMap with a `configMapGenerator`: a change then replaces the pods.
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
                  - { name: TRIMTAB_PROFILES, value: /etc/trimtab/profiles }
                volumeMounts:
                  - { name: profiles, mountPath: /etc/trimtab/profiles, readOnly: true }
            volumes:
              - { name: profiles, configMap: { name: trimtab-profiles } }
