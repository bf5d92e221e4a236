# Requires an API key from clients (docs/security.md): `kubectl create secret generic trimtab-api-keys --from-file=keys=FILE`.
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
                  - { name: TRIMTAB_API_KEYS_FILE, value: /etc/trimtab/api-keys/keys }
                volumeMounts:
                  - { name: api-keys, mountPath: /etc/trimtab/api-keys, readOnly: true }
            volumes:
              - { name: api-keys, secret: { secretName: trimtab-api-keys } }
