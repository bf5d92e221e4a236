apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: trimtab-deletion-cost
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [patch] # RBAC cannot restrict this to the annotation pod-deletion-cost
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: trimtab-deletion-cost
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: trimtab-deletion-cost }
subjects:
  - kind: ServiceAccount
    name: trimtab
    namespace: trimtab # the controller's namespace; change it if yours differs
