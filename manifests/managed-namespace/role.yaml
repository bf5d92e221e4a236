# The controller's permissions in a managed namespace. A test checks that they are sufficient and that every verb is used.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: trimtab
rules:
  - apiGroups: [autoscaling]
    resources: [horizontalpodautoscalers]
    # list: observe. get: re-read just before a write. create and patch: server-side apply needs both.
    # watch: restore a minimum that a deployment lowers, before the HPA acts on it.
    verbs: [get, list, watch, create, patch]
  - apiGroups: [keda.sh]
    resources: [scaledobjects]
    verbs: [get, list, watch, patch]
  - apiGroups: [autoscaling.aibrix.ai]
    resources: [podautoscalers]
    verbs: [get, list, watch, patch]
  # get: read the replica count of any kind of workload. patch: scale down without pod metrics, and to zero and back.
  - apiGroups: ["*"]
    resources: ["*/scale"]
    verbs: [get, patch]
  # Find out whether an operator sets the replicas, before creating an HPA that would fight it.
  # For a model in a GPU pool: read the GPUs in its pod template, and whether it is rolling out.
  - apiGroups: [apps]
    resources: [deployments, statefulsets]
    verbs: [get]
  - apiGroups: [leaderworkerset.x-k8s.io]
    resources: [leaderworkersets]
    verbs: [get]
  # Read the size of a GPU pool that has `resourceQuota`.
  - apiGroups: [""]
    resources: [resourcequotas]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods]
    # watch: republish a ranking as soon as a pod's readiness changes. Optional.
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [services]
    # list: rank the pods that a policy's Service selects, whichever workload they belong to. Optional.
    verbs: [list]
  - apiGroups: [events.k8s.io]
    resources: [events]
    # list: report why pods are not created, from their FailedCreate Events. Optional.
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
    namespace: trimtab # the controller's namespace; change it if yours differs
---
# Lets the gateway, if it is installed, follow the pods in this namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: trimtab-gateway
rules:
  - apiGroups: [""]
    resources: [pods, services]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: trimtab-gateway
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: trimtab-gateway }
subjects:
  - kind: ServiceAccount
    name: trimtab-gateway
    namespace: trimtab # the gateway's namespace; change it if yours differs
