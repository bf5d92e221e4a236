# Restricts the Role to specific workloads and their HPAs and ScaledObjects. Edit `resourceNames`, and add to an overlay:
# `components: [../../components/known-names]`. Trimtab can then no longer create HPAs, because RBAC cannot restrict `create` by name.
# `list` and `watch` stay namespace-wide: Trimtab watches the whole collection, which reveals nothing that `list` does not.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: rbac.authorization.k8s.io/v1
      kind: Role
      metadata:
        name: trimtab
      rules:
        - apiGroups: [autoscaling]
          resources: [horizontalpodautoscalers]
          verbs: [list, watch]
        - apiGroups: [autoscaling]
          resources: [horizontalpodautoscalers]
          resourceNames: [model-service]
          verbs: [get, patch]
        - apiGroups: [keda.sh]
          resources: [scaledobjects]
          verbs: [list, watch]
        - apiGroups: [keda.sh]
          resources: [scaledobjects]
          resourceNames: [model-service]
          verbs: [get, patch]
        - apiGroups: [apps]
          resources: [deployments, statefulsets]
          resourceNames: [model-service]
          verbs: [get]
        - apiGroups: [leaderworkerset.x-k8s.io]
          resources: [leaderworkersets]
          resourceNames: [model-service]
          verbs: [get]
        - apiGroups: [""]
          resources: [resourcequotas]
          verbs: [get]
        - apiGroups: ["*"]
          resources: ["*/scale"]
          resourceNames: [model-service]
          verbs: [get, patch]
        - apiGroups: [""]
          resources: [pods]
          verbs: [list, watch]
        - apiGroups: [""]
          resources: [services]
          verbs: [list]
        - apiGroups: [events.k8s.io]
          resources: [events]
          verbs: [create, list]
