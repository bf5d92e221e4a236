apiVersion: apps/v1
kind: Deployment
metadata:
  name: trimtab
  labels: { app.kubernetes.io/name: trimtab }
spec:
  replicas: 1
  strategy: { type: Recreate } # prevents two writers; components/leader-election adds a standby
  selector:
    matchLabels: { app.kubernetes.io/name: trimtab }
  template:
    metadata:
      labels: { app.kubernetes.io/name: trimtab }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8080"
    spec:
      serviceAccountName: trimtab
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30 # long enough to finish an evaluation
      securityContext:
        runAsNonRoot: true # as the image's user, or any that the cluster assigns
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: trimtab
          image: trimtab
          args: [run]
          env:
            - { name: TRIMTAB_POLICIES, value: /etc/trimtab/policies }
            - { name: TRIMTAB_KUBERNETES, value: in-cluster }
            - { name: TRIMTAB_PROMETHEUS_URL, value: "http://prometheus-operated.monitoring:9090" }
            - { name: TRIMTAB_REDIS_URL, value: "redis://redis:6379/0" }
            - { name: TRIMTAB_LOG_FORMAT, value: json }
            - { name: TRIMTAB_JOURNAL, value: /var/lib/trimtab/journal } # for `trimtab explain`
            - name: TRIMTAB_IDENTITY
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: TRIMTAB_LEASE_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
          ports:
            - { name: http, containerPort: 8080 }
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 15
            timeoutSeconds: 3
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: { cpu: 50m, memory: 128Mi }
            limits: { memory: 256Mi } # no CPU limit, because throttling delays evaluations
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            # Mount the whole directory, because subPath mounts are never updated.
            - { name: policies, mountPath: /etc/trimtab/policies, readOnly: true }
            - { name: tmp, mountPath: /tmp }
            - { name: journal, mountPath: /var/lib/trimtab/journal }
      volumes:
        - name: policies
          configMap: { name: trimtab-policies }
        - name: tmp
          emptyDir: { sizeLimit: 16Mi }
        - name: journal
          emptyDir: { sizeLimit: 128Mi } # the journal's retention keeps it below 105 MiB
