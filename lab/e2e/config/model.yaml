# The FastAPI app under an ordinary HPA.
# One replica serves at most 5 requests/s on /predict, 2.5 on /predict-gpu or /predict-threaded, or 2 on /predict-blocking.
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
        - name: model
          image: "$model_image"
          ports: [{ name: http, containerPort: 8000 }]
          resources: { limits: { cpu: 50m, memory: 256Mi } } # the same as in the rules of dependencies.yaml
          env:
            - { name: CPU_LIMIT_MILLICORES, valueFrom: { resourceFieldRef: { resource: limits.cpu, divisor: 1m } } }
          lifecycle: { preStop: { sleep: { seconds: 15 } } } # clients need a tick and a poll to drop the pod
          readinessProbe: $readiness_probe
          livenessProbe: $liveness_probe
---
apiVersion: v1
kind: Service
metadata: { name: "$name", namespace: "$namespace" }
spec: { selector: { app: "$name" }, ports: [{ name: http, port: 8000 }] }
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: { name: "$name", namespace: "$namespace" }
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: "$name" }
  minReplicas: $replicas
  maxReplicas: $max_replicas
  metrics:
    - { type: Resource, resource: { name: cpu, target: { type: Utilization, averageUtilization: 70 } } }
    - { type: Resource, resource: { name: memory, target: { type: Utilization, averageUtilization: 80 } } }
  behavior: { scaleDown: { stabilizationWindowSeconds: $stabilization_seconds } }
