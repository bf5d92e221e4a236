# What the quick start assumes: vLLM servers with an HPA.
apiVersion: apps/v1
kind: Deployment
metadata: { name: llm, namespace: models }
spec:
  replicas: $replicas
  selector: { matchLabels: { app: llm } }
  template:
    metadata: { labels: { app: llm } }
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
metadata: { name: llm, namespace: models }
spec: { selector: { app: llm }, ports: [{ name: http, port: 8000 }] }
---
# The fleet runs at the maximum, so that Trimtab cannot resize it during a scenario.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: { name: llm, namespace: models }
spec: { scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: llm }, minReplicas: 2, maxReplicas: $replicas }
