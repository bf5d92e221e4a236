# Each pod runs Envoy and a picker. If the picker fails, Envoy falls back to least-request; if Envoy fails, the other pod serves.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: trimtab-gateway
  labels: { app.kubernetes.io/name: trimtab-gateway }
spec:
  replicas: 2
  strategy: { rollingUpdate: { maxUnavailable: 0, maxSurge: 1 } }
  selector:
    matchLabels: { app.kubernetes.io/name: trimtab-gateway }
  template:
    metadata:
      labels: { app.kubernetes.io/name: trimtab-gateway }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9901"
        prometheus.io/path: /stats/prometheus
    spec:
      serviceAccountName: trimtab-gateway
      automountServiceAccountToken: false # only the picker gets the token, and not Envoy
      enableServiceLinks: false
      terminationGracePeriodSeconds: 375 # up to a minute for gateways to reconnect, then 5 minutes for responses that stream through the picker
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app.kubernetes.io/name: trimtab-gateway } }
      securityContext:
        runAsNonRoot: true # as the image's user, or any that the cluster assigns
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        - name: picker
          image: trimtab:0.14.0
          restartPolicy: Always # a native sidecar: starts before Envoy and stops after it
          # To serve all policies of a namespace, routed by model, replace models/model-service with --namespace=models.
          args: [gateway, models/model-service, "--listen=0.0.0.0:9002", "--metrics-listen=0.0.0.0:9003", --tls]
          env:
            - { name: TRIMTAB_POLICIES, value: /etc/trimtab/policies }
            - { name: TRIMTAB_REDIS_URL, value: "redis://redis:6379/0" }
            - { name: TRIMTAB_LOG_FORMAT, value: json }
            # The picker writes Envoy's configuration: envoy.yaml, plus IPv6 and whatever the gateway-* components turn on.
            - { name: TRIMTAB_ENVOY_CONFIG, value: /etc/trimtab/envoy/envoy.yaml }
            - { name: TRIMTAB_ENVOY_DIR, value: /etc/envoy }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
          ports:
            - { name: picker, containerPort: 9002 }
            - { name: picker-metrics, containerPort: 9003 }
          startupProbe: # holds Envoy back until its configuration is written
            tcpSocket: { port: 9002 }
            periodSeconds: 1
            failureThreshold: 120
          livenessProbe: # no readiness probe: without a picker, Envoy still serves
            grpc: { port: 9002 }
            initialDelaySeconds: 10
            timeoutSeconds: 3
          resources:
            requests: { cpu: 500m, memory: 96Mi } # every request waits for the picker, which can use one core at most
            limits: { memory: 256Mi }
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: policies, mountPath: /etc/trimtab/policies, readOnly: true }
            - { name: config, mountPath: /etc/trimtab/envoy, readOnly: true }
            - { name: rendered, mountPath: /etc/envoy }
            - { name: sockets, mountPath: /etc/envoy/sockets }
            - { name: api-access, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
      containers:
        - name: envoy
          image: envoyproxy/envoy:distroless-v1.40.2
          args: [--config-path, /etc/envoy/envoy.yaml, --concurrency, "2", --log-level, warn, --disable-hot-restart, --file-flush-interval-msec, "1000"]
          workingDir: / # the image's is the home folder of its own user
          ports:
            - { name: http, containerPort: 10000 }
            - { name: admin, containerPort: 9901 }
          lifecycle:
            preStop: { sleep: { seconds: 300 } } # clients reconnect within a minute (HTTP/2: after a minute of idleness); the rest lets responses drain
          readinessProbe: # ready once Envoy has received the endpoint list
            httpGet: { path: /ready, port: admin }
            periodSeconds: 3
            timeoutSeconds: 3
          livenessProbe:
            tcpSocket: { port: admin }
            periodSeconds: 15
            timeoutSeconds: 3
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            limits: { memory: 1280Mi } # request bodies are buffered for retries, and twice while a server does not read them
          securityContext: *restricted
          volumeMounts:
            - { name: rendered, mountPath: /etc/envoy, readOnly: true }
            - { name: sockets, mountPath: /etc/envoy/sockets }
      volumes:
        - name: config
          configMap: { name: trimtab-gateway }
        - name: rendered
          emptyDir: { medium: Memory, sizeLimit: 32Mi } # may hold keys, which must not reach the node's disk
        - name: sockets
          emptyDir: {} # for the picker's combined calls, which leave through Envoy
        - name: policies
          configMap: { name: trimtab-policies, optional: true }
        - name: api-access
          projected:
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt, items: [{ key: ca.crt, path: ca.crt }] }
