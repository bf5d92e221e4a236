# A GPU workload without metrics or an autoscaler, in a namespace without Prometheus or Redis.
{ apiVersion: v1, kind: Namespace, metadata: { name: "$namespace" } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: "$name", namespace: "$namespace" }
spec:
  selector: { matchLabels: { app: "$name" } }
  template:
    metadata: { labels: { app: "$name" } }
    spec:
      containers:
        - name: model
          image: "$python_image"
          command: [python, /app/bare.py, "/logs/$log_name"]
          ports: [{ name: http, containerPort: 8000 }]
          resources: { limits: { nvidia.com/gpu: 1 } }
          readinessProbe: { httpGet: { path: /alive, port: http }, periodSeconds: 2, timeoutSeconds: 5 }
          volumeMounts:
            - { name: app, mountPath: /app, readOnly: true }
            - { name: logs, mountPath: /logs }
      volumes:
        - { name: app, hostPath: { path: "$app" } }
        - { name: logs, hostPath: { path: "$logs" } }
---
apiVersion: v1
kind: Service
metadata: { name: "$name", namespace: "$namespace" }
spec: { selector: { app: "$name" }, ports: [{ name: http, port: 8000 }] }
