apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: trimtab-leader-election
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create] # RBAC cannot restrict `create` by name
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [trimtab-controller]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: trimtab-leader-election
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: trimtab-leader-election }
subjects:
  - kind: ServiceAccount
    name: trimtab
