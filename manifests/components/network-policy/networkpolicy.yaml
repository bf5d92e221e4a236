apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: trimtab
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: trimtab }
  policyTypes: [Ingress, Egress]
  ingress:
    - from: # where Prometheus runs; the kubelet's probes come from the pod's own node, which is always let in
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: monitoring }
        - namespaceSelector: # where KEDA runs: its metrics-api trigger reads /metrics
            matchLabels: { kubernetes.io/metadata.name: keda }
      ports:
        - { port: http }
  egress:
    - ports: # edit those of Prometheus and Redis when yours differ
        - { port: 53, protocol: UDP }
        - { port: 53 }
        - { port: 443 } # the API server, by its Service
        - { port: 6443 } # and by its own address
        - { port: 9090 } # Prometheus
        - { port: 6379 } # Redis
        - { port: 26379 } # and its Sentinels
