# What the quick start assumes: vLLM servers with an HPA.
{ apiVersion: v1, kind: Namespace, metadata: { name: "$namespace" } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: "$name", namespace: "$namespace" }
spec:
  replicas: $replicas
  selector: { matchLabels: { app: "$name" } }
  template:
    metadata: { labels: { app: "$name" } }
    spec:
      containers:
        - name: vllm
          image: "$python_image"
          command: [python, -m, lab.e2e.server, /logs/arrivals.jsonl]
          workingDir: /app
          ports: [{ name: http, containerPort: 8000 }]
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          readinessProbe: { httpGet: { path: /ready, port: http }, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 1 }
          volumeMounts:
            - { name: lab, mountPath: /app/lab, readOnly: true }
            - { name: logs, mountPath: /logs }
      volumes:
        - { name: lab, hostPath: { path: "$lab" } }
        - { name: logs, hostPath: { path: "$logs" } }
---
apiVersion: v1
kind: Service
metadata: { name: "$name", namespace: "$namespace" }
spec: { selector: { app: "$name" }, ports: [{ name: http, port: 8000 }] }
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: { name: "$name", namespace: "$namespace" }
spec: { scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: "$name" }, minReplicas: $min_replicas, maxReplicas: $max_replicas }
