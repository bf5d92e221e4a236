apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: trimtab
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: trimtab }
  policyTypes: [Ingress, Egress]
  ingress:
    - from: # Prometheus' namespace; kubelet probes come from the pod's own node, which is always allowed
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: monitoring }
        - namespaceSelector: # where KEDA runs: its metrics-api trigger reads /metrics
            matchLabels: { kubernetes.io/metadata.name: keda }
      ports:
        - { port: http }
  egress:
    - ports: # change the Prometheus and Redis ports if yours differ
        - { port: 53, protocol: UDP }
        - { port: 53 }
        - { port: 443 } # the API server, through its Service
        - { port: 6443 } # the API server, directly
        - { port: 9090 } # Prometheus
        - { port: 6379 } # Redis
        - { port: 26379 } # Redis Sentinel
