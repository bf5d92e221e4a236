# Makes a scale-down remove idle pods first. It grants `patch` on all pods of the namespace: see docs/security.md.
# Add to an overlay: `components: [../../components/deletion-cost]`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - role.yaml
