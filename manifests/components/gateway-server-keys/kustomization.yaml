# Sends each server its API key (docs/servers.md): `kubectl create secret generic trimtab-server-keys --from-file=keys=FILE`.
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
                  - { name: TRIMTAB_SERVER_KEYS_FILE, value: /etc/trimtab/server-keys/keys }
                volumeMounts:
                  - { name: server-keys, mountPath: /etc/trimtab/server-keys, readOnly: true }
            volumes:
              - { name: server-keys, secret: { secretName: trimtab-server-keys } }
