# A Prometheus that scrapes the Services of one namespace, and keeps its data when its pod is replaced.
{ apiVersion: v1, kind: Namespace, metadata: { name: "$namespace" } }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: prometheus, namespace: "$scraped_namespace" }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view }
subjects: [{ kind: ServiceAccount, name: default, namespace: "$namespace" }]
---
apiVersion: v1
kind: ConfigMap
metadata: { name: "$name", namespace: "$namespace" }
data:
  prometheus.yml: |
    global: { scrape_interval: ${scrape_seconds}s }
    scrape_configs:
      - job_name: services
        kubernetes_sd_configs: [{ role: endpoints, namespaces: { names: ["$scraped_namespace"] } }]
        relabel_configs:
          - { source_labels: [__meta_kubernetes_service_name], regex: trimtab.*, action: drop }
          - { source_labels: [__meta_kubernetes_namespace], target_label: namespace }
          - { source_labels: [__meta_kubernetes_service_name], target_label: service }
          - { source_labels: [__meta_kubernetes_service_name], target_label: job }
          - { source_labels: [__meta_kubernetes_pod_name], target_label: pod }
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
        - name: prometheus
          image: "$prometheus_image"
          args: [--config.file=/config/prometheus.yml, --storage.tsdb.path=/data]
          ports: [{ name: web, containerPort: 9090 }]
          readinessProbe: { httpGet: { path: /-/ready, port: web }, periodSeconds: 1, timeoutSeconds: 5 }
          volumeMounts:
            - { name: config, mountPath: /config }
            - { name: data, mountPath: /data }
      volumes:
        - { name: config, configMap: { name: "$name" } }
        - { name: data, hostPath: { path: "$data", type: DirectoryOrCreate } }
---
apiVersion: v1
kind: Service
metadata: { name: "$name", namespace: "$namespace" }
spec: { selector: { app: "$name" }, ports: [{ name: web, port: 80, targetPort: web }] }
