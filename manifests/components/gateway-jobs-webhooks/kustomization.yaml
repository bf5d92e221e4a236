# Signs the jobs' webhooks (docs/jobs.md): `kubectl create secret generic trimtab-jobs-webhooks --from-file=secret=FILE`.
# Also set the picker's TRIMTAB_JOBS_WEBHOOK_URLS to the URLs that clients may name. List it after `gateway-jobs`.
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
                  - { name: TRIMTAB_JOBS_WEBHOOK_SECRET_FILE, value: /etc/trimtab/jobs-webhooks/secret }
                volumeMounts:
                  - { name: jobs-webhooks, mountPath: /etc/trimtab/jobs-webhooks, readOnly: true }
            volumes:
              - { name: jobs-webhooks, secret: { secretName: trimtab-jobs-webhooks } }
