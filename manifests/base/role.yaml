# What the controller may do in a namespace whose services it steers. Every verb is used; a test proves both ways.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: trimtab
rules:
  - apiGroups: [autoscaling]
    resources: [horizontalpodautoscalers]
    # list: observe; get: look again just before a write; create and patch: server-side apply needs both.
    # watch: restore a minimum that a deployment lowers, before the HPA acts on it.
    verbs: [get, list, watch, create, patch]
  - apiGroups: [keda.sh]
    resources: [scaledobjects]
    verbs: [get, list, watch, patch]
  - apiGroups: [autoscaling.aibrix.ai]
    resources: [podautoscalers]
    verbs: [get, list, watch, patch]
  # How many replicas a workload has, whatever its kind: Deployment, LeaderWorkerSet, Rollout. patch: to 0 and back, with `idleAfter`.
  - apiGroups: ["*"]
    resources: ["*/scale"]
    verbs: [get, patch]
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  - apiGroups: [events.k8s.io]
    resources: [events]
    # list: name why pods are not created, from their FailedCreate Events. Optional.
    verbs: [create, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: trimtab
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: trimtab }
subjects:
  - kind: ServiceAccount
    name: trimtab
