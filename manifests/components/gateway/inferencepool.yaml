# For clusters that have a gateway of the Gateway API Inference Extension: it asks Trimtab's picker for each request. Not part of the component:
# edit the labels and port of your pods and the gateway's name, and type `kubectl apply -f`.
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
    failureMode: FailOpen # without the picker, the gateway spreads new requests by itself; a picker that crashes still cuts responses in progress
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
