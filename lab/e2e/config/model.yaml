# A CPU-bound FastAPI model under an ordinary HPA. One replica serves at most 5 requests/s.
{ apiVersion: v1, kind: Namespace, metadata: { name: serving } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: model-service, namespace: serving }
spec:
  replicas: 2
  selector: { matchLabels: { app: model-service } }
  template:
    metadata: { labels: { app: model-service } }
    spec:
      containers:
        - name: model
          image: "$model_image"
          ports: [{ name: http, containerPort: 8000 }]
          resources: { limits: { cpu: 50m, memory: 256Mi } } # the same as in the rules of dependencies.yaml
          env:
            - { name: CPU_LIMIT_MILLICORES, valueFrom: { resourceFieldRef: { resource: limits.cpu, divisor: 1m } } }
          lifecycle: { preStop: { sleep: { seconds: 15 } } } # clients need a tick and a poll to drop the pod
          readinessProbe: { tcpSocket: { port: http }, periodSeconds: 2, timeoutSeconds: 5 }
---
apiVersion: v1
kind: Service
metadata: { name: model-service, namespace: serving }
spec: { selector: { app: model-service }, ports: [{ name: http, port: 8000 }] }
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: { name: model-service, namespace: serving }
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: model-service }
  minReplicas: 2
  maxReplicas: 10
  metrics:
    - { type: Resource, resource: { name: cpu, target: { type: Utilization, averageUtilization: 70 } } }
    - { type: Resource, resource: { name: memory, target: { type: Utilization, averageUtilization: 80 } } }
  behavior: { scaleDown: { stabilizationWindowSeconds: 20 } } # instead of five minutes
