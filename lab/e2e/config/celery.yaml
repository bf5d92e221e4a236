# Celery workers without metrics, probes, a Service or an autoscaler, and their broker.
{ apiVersion: v1, kind: Namespace, metadata: { name: "$namespace" } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: workers, namespace: "$namespace" }
spec:
  selector: { matchLabels: { app: workers } }
  template:
    metadata: { labels: { app: workers } }
    spec:
      containers:
        - name: worker
          image: "$python_image"
          # The default concurrency would depend on the machine.
          command: [python, -m, celery, --app=celery_app, worker, --concurrency=2, --loglevel=INFO]
          env:
            - { name: PYTHONPATH, value: "/app:/packages" }
            - { name: PYTHONPYCACHEPREFIX, value: /bytecode }
            - { name: BROKER_URL, value: "redis://broker:6379/0" }
            - { name: TASK_FOLDER, value: /tasks }
          volumeMounts:
            - { name: app, mountPath: /app, readOnly: true }
            - { name: packages, mountPath: /packages, readOnly: true }
            - { name: bytecode, mountPath: /bytecode }
            - { name: tasks, mountPath: /tasks }
      volumes:
        - { name: app, hostPath: { path: "$app" } }
        - { name: packages, hostPath: { path: "$packages" } }
        - { name: bytecode, hostPath: { path: "$bytecode", type: DirectoryOrCreate } }
        - { name: tasks, hostPath: { path: "$tasks", type: DirectoryOrCreate } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: broker, namespace: "$namespace" }
spec:
  selector: { matchLabels: { app: broker } }
  template:
    metadata: { labels: { app: broker } }
    spec:
      containers:
        - name: redis
          image: "$redis_image"
          args: [--save, "", --protected-mode, "no"]
          readinessProbe: { tcpSocket: { port: 6379 }, periodSeconds: 1, timeoutSeconds: 5 }
---
apiVersion: v1
kind: Service
metadata: { name: broker, namespace: "$namespace" }
spec: { selector: { app: broker }, ports: [{ port: 6379 }] }
