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
    - port: admin # Envoy, which alone can count the requests that bypass the picker
      path: /stats/prometheus
      params: { filter: ['^(http\.gateway\.(ext_proc|downstream_rq)|server\.memory|overload)'] }
      interval: 15s
