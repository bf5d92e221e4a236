apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: trimtab-gateway
  labels: { app.kubernetes.io/name: trimtab-gateway }
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: trimtab-gateway }
  minReplicas: 2
  maxReplicas: 10
  metrics: # half of what each container can use, which leaves room for bursts and for the loss of a pod
    - type: ContainerResource
      containerResource: { container: picker, name: cpu, target: { type: AverageValue, averageValue: 500m } }
    - type: ContainerResource
      containerResource: { container: envoy, name: cpu, target: { type: AverageValue, averageValue: "1" } }
