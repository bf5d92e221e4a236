apiVersion: v1
kind: Service
metadata:
  name: trimtab-redis
  labels: { app.kubernetes.io/name: trimtab-redis }
spec:
  selector: { app.kubernetes.io/name: trimtab-redis }
  ports: [{ name: redis, port: 6379 }]
---
apiVersion: apps/v1
kind: StatefulSet # its volume, and so the stored jobs, outlive an uninstall
metadata:
  name: trimtab-redis
  labels: { app.kubernetes.io/name: trimtab-redis }
spec:
  serviceName: trimtab-redis
  selector:
    matchLabels: { app.kubernetes.io/name: trimtab-redis }
  template:
    metadata:
      labels: { app.kubernetes.io/name: trimtab-redis }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999 # the image's user `redis`
        fsGroup: 999
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: redis
          image: redis:7.2-alpine
          workingDir: /data
          command: # no braces around variables, which Flux's postBuild would substitute
            - sh
            - -c
            - |
              password=$(cat "$PASSWORD_FILE")
              [ -n "$password" ] || { echo "password: the Secret trimtab-redis has none" >&2; exit 1; }
              exec redis-server --requirepass "$password" --maxmemory "$MAX_MEMORY" \
                --maxmemory-policy noeviction --lazyfree-lazy-expire yes \
                --appendonly yes --appendfsync always --save '' "$@"
            - redis
          env:
            - { name: PASSWORD_FILE, value: /etc/trimtab/redis/password }
            - { name: MAX_MEMORY, value: 1gb } # half of the limit, because rewriting the log forks the process
          ports:
            - { name: redis, containerPort: 6379 }
          readinessProbe: # no liveness probe, which would kill it while it loads a large backlog
            tcpSocket: { port: redis }
            periodSeconds: 2
          resources:
            requests: { cpu: 50m, memory: 256Mi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: redis-password, mountPath: /etc/trimtab/redis, readOnly: true }
      volumes:
        - { name: redis-password, secret: { secretName: trimtab-redis } }
  volumeClaimTemplates:
    - apiVersion: v1 # the API server adds this and the kind; without them, Argo CD's server-side apply stays OutOfSync
      kind: PersistentVolumeClaim
      metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 5Gi } } # the log grows to twice the data before it is rewritten beside itself
