# Prometheus with the operator's labels, and Redis.
{ apiVersion: v1, kind: Namespace, metadata: { name: monitoring } }
---
{ apiVersion: v1, kind: Namespace, metadata: { name: models } }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: prometheus }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view }
subjects: [{ kind: ServiceAccount, name: default, namespace: monitoring }]
---
apiVersion: v1
kind: ConfigMap
metadata: { name: prometheus, namespace: monitoring }
data:
  prometheus.yml: |
    global: { scrape_interval: 5s, evaluation_interval: 5s }
    rule_files: [rules.yml]
    scrape_configs:
      - job_name: servers
        kubernetes_sd_configs: [{ role: endpoints, namespaces: { names: [models, serving, inference] } }]
        relabel_configs: &labels
          - { source_labels: [__meta_kubernetes_service_name], regex: llm|model-service|gpu-model|queue-model|threaded-model|blocking-.*, action: keep }
          - { source_labels: [__meta_kubernetes_namespace], target_label: namespace }
          - { source_labels: [__meta_kubernetes_service_name], target_label: service }
          - { source_labels: [__meta_kubernetes_service_name], target_label: job }
          - { source_labels: [__meta_kubernetes_pod_name], target_label: pod }
          - { source_labels: [__meta_kubernetes_pod_container_name], target_label: container }
      - job_name: every-15s
        scrape_interval: 15s
        scrape_timeout: 5s # half the usual, so an overload hides the servers sooner
        kubernetes_sd_configs: [{ role: endpoints, namespaces: { names: [blocking, workers, threaded] } }]
        relabel_configs: *labels
  # The pods have no cgroups, so these stand in for cAdvisor and kube-state-metrics. The limits are those of model.yaml.
  rules.yml: |
    groups:
      - name: containers
        rules:
          - record: container_cpu_usage_seconds_total
            expr: sum by (namespace, pod, container) (process_cpu_seconds_total{job=~"model-service|gpu-model|queue-model|threaded-model|blocking-.*"})
          - record: container_memory_working_set_bytes
            expr: sum by (namespace, pod, container) (process_resident_memory_bytes{job=~"model-service|gpu-model|queue-model|threaded-model|blocking-.*"})
          - record: kube_pod_container_resource_limits
            labels: { resource: cpu }
            expr: 0.05 * group by (namespace, pod, container) (up{job=~"model-service|gpu-model|queue-model|threaded-model|blocking-.*"})
          - record: kube_pod_container_resource_limits
            labels: { resource: memory }
            expr: 256 * 2^20 * group by (namespace, pod, container) (up{job=~"model-service|gpu-model|queue-model|threaded-model|blocking-.*"})
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: prometheus, namespace: monitoring }
spec:
  selector: { matchLabels: { app: prometheus } }
  template:
    metadata: { labels: { app: prometheus } }
    spec:
      containers:
        - name: prometheus
          image: "$prometheus_image"
          args: [--config.file=/config/prometheus.yml, --storage.tsdb.path=/data]
          readinessProbe: { httpGet: { path: /-/ready, port: 9090 }, periodSeconds: 1, timeoutSeconds: 5 }
          volumeMounts:
            - { name: config, mountPath: /config }
            - { name: data, mountPath: /data }
      volumes:
        - { name: config, configMap: { name: prometheus } }
        - { name: data, hostPath: { path: /var/lib/prometheus, type: DirectoryOrCreate } } # survives an outage
---
apiVersion: v1
kind: Service
metadata: { name: prometheus-operated, namespace: monitoring }
spec: { selector: { app: prometheus }, ports: [{ port: 9090 }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: redis, namespace: models }
spec:
  selector: { matchLabels: { app: redis } }
  template:
    metadata: { labels: { app: redis } }
    spec:
      containers:
        - name: redis
          image: "$redis_image"
          args: [--save, "", --appendonly, "yes", --dir, /tmp, --protected-mode, "no"]
          readinessProbe: { tcpSocket: { port: 6379 }, periodSeconds: 1, timeoutSeconds: 5 }
---
apiVersion: v1
kind: Service
metadata: { name: redis, namespace: models }
spec: { selector: { app: redis }, ports: [{ port: 6379 }] }
