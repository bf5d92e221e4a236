# A leader and a standby, on different nodes if possible, elected through a Lease. Add to an overlay: `components: [../../components/leader-election]`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - role.yaml
  - disruptionbudget.yaml
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: trimtab
      spec:
        replicas: 2
        strategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 0, maxSurge: 1 } }
        template:
          spec:
            topologySpreadConstraints:
              - maxSkew: 1
                topologyKey: kubernetes.io/hostname
                whenUnsatisfiable: ScheduleAnyway
                labelSelector: { matchLabels: { app.kubernetes.io/name: trimtab } }
            containers:
              - name: trimtab
                env:
                  - { name: TRIMTAB_LEADER_ELECTION, value: "true" }
