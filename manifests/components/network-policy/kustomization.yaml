# Restricts the controller's ingress and egress. Add to an overlay: `components: [../../components/network-policy]`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - networkpolicy.yaml
