# Connects a Gateway API Inference Extension gateway to Trimtab's picker. This file is not part of the component:
# set your pods' labels and port and the gateway's name, then run `kubectl apply -f` in the picker's namespace. The picker then keeps
# that gateway's requests to the pool's pods.
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata:
  name: model-service
spec:
  selector:
    matchLabels: { app: model-service }
  targetPorts:
    - number: 8000
  endpointPickerRef:
    name: trimtab-gateway
    port: { number: 9002 }
    failureMode: FailOpen # without the picker, the gateway balances new requests itself; a picker that crashes still cuts responses in progress
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: model-service
spec:
  parentRefs:
    - name: gateway
  rules:
    - backendRefs:
        - { group: inference.networking.k8s.io, kind: InferencePool, name: model-service }
