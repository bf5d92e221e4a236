# Accepts jobs over HTTP for the policies that have `jobs: {}` (docs/jobs.md). Redis stores them, so it needs persistence.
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
                  - { name: TRIMTAB_JOBS, value: "true" }
                  - { name: TRIMTAB_JOBS_DIR, value: /run/trimtab }
                resources:
                  limits: { memory: 1Gi } # a second process holds the jobs' bodies and results
                volumeMounts:
                  - { name: jobs, mountPath: /run/trimtab }
            containers:
              - name: envoy
                volumeMounts:
                  - { name: jobs, mountPath: /run/trimtab }
            volumes:
              - { name: jobs, emptyDir: {} } # for the Unix sockets between that process and Envoy
