# Shards the policies across three active replicas. Add it after leader-election: `components: [../../components/leader-election, ../../components/shares]`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: trimtab
      spec:
        replicas: 3
        template:
          spec:
            containers:
              - name: trimtab
                env:
                  - { name: TRIMTAB_SHARES, value: "true" }
