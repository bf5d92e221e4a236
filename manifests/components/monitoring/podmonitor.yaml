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
