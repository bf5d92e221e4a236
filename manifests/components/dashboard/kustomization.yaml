# A Grafana dashboard, labelled for discovery by the sidecar in kube-prometheus-stack or the Grafana chart. Without the sidecar,
# import trimtab.json. In an overlay: `components: [../../components/dashboard]`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: trimtab-dashboard
    files: [trimtab.json]
    options:
      labels: { grafana_dashboard: "1" }
      annotations: { kustomize.toolkit.fluxcd.io/substitute: disabled } # Flux would replace Grafana's variables
      disableNameSuffixHash: true
