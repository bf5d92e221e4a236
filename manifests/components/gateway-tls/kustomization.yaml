# Serves clients over HTTPS: `kubectl create secret tls trimtab-tls --cert=FILE --key=FILE`. Port 80 then speaks TLS too.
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
                  - { name: TRIMTAB_LISTENER_TLS_CERT, value: /etc/trimtab/tls/tls.crt }
                  - { name: TRIMTAB_LISTENER_TLS_KEY, value: /etc/trimtab/tls/tls.key }
                volumeMounts:
                  - { name: tls, mountPath: /etc/trimtab/tls, readOnly: true }
            volumes:
              - { name: tls, secret: { secretName: trimtab-tls } }
  - patch: |
      apiVersion: v1
      kind: Service
      metadata:
        name: trimtab-gateway
      spec:
        ports:
          - { name: https, port: 443, targetPort: http }
