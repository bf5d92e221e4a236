# What the README's quick start assumes: Prometheus with the operator's labels, Redis, and vLLM servers with an HPA.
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
    global: { scrape_interval: 5s }
    scrape_configs:
      - job_name: llm
        kubernetes_sd_configs: [{ role: endpoints, namespaces: { names: [models] } }]
        relabel_configs:
          - { source_labels: [__meta_kubernetes_service_name], regex: llm, action: keep }
          - { source_labels: [__meta_kubernetes_namespace], target_label: namespace }
          - { source_labels: [__meta_kubernetes_service_name], target_label: service }
          - { source_labels: [__meta_kubernetes_pod_name], target_label: pod }
          - { source_labels: [__meta_kubernetes_pod_container_name], target_label: container }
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
          image: "$python_image"
          command: [/opt/conda/bin/prometheus, --config.file=/config/prometheus.yml, --storage.tsdb.path=/data]
          readinessProbe: { httpGet: { path: /-/ready, port: 9090 }, periodSeconds: 1, timeoutSeconds: 5 }
          volumeMounts:
            - { name: programs, mountPath: /opt/conda, readOnly: true }
            - { name: config, mountPath: /config }
            - { name: data, mountPath: /data }
      volumes:
        - { name: programs, hostPath: { path: "$dependencies" } }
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
          image: "$python_image"
          command: [/opt/conda/bin/redis-server, --save, "", --protected-mode, "no"]
          readinessProbe: { tcpSocket: { port: 6379 }, periodSeconds: 1, timeoutSeconds: 5 }
          volumeMounts: [{ name: programs, mountPath: /opt/conda, readOnly: true }]
      volumes: [{ name: programs, hostPath: { path: "$dependencies" } }]
---
apiVersion: v1
kind: Service
metadata: { name: redis, namespace: models }
spec: { selector: { app: redis }, ports: [{ port: 6379 }] }
---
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
