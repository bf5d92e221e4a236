# Verifies the servers' certificates with your own CA: `kubectl create secret generic trimtab-server-ca --from-file=ca.crt=FILE`.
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
                  - { name: TRIMTAB_SERVER_CA_FILE, value: /etc/trimtab/server-ca/ca.crt }
                volumeMounts:
                  - { name: server-ca, mountPath: /etc/trimtab/server-ca, readOnly: true }
            volumes:
              - { name: server-ca, secret: { secretName: trimtab-server-ca } }
