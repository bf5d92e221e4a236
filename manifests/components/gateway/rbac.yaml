# The gateway's read-only permissions in its own namespace. manifests/managed-namespace grants the first rule in others.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: trimtab-gateway
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: trimtab-gateway
rules:
  - apiGroups: [""]
    resources: [pods, services]
    verbs: [list, watch]
  - apiGroups: [inference.networking.k8s.io]
    resources: [inferencepools]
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
