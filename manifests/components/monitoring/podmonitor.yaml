apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: trimtab
  labels: { app.kubernetes.io/name: trimtab }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: trimtab }
  podMetricsEndpoints:
    - port: http
      honorLabels: true # `instance` identifies the model server, not the controller's pod
      path: /metrics
      interval: 15s
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: trimtab-gateway # selects nothing without the gateway component
  labels: { app.kubernetes.io/name: trimtab-gateway }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: trimtab-gateway }
  podMetricsEndpoints:
    - port: picker-metrics
      path: /metrics
      interval: 15s
