# Restricts the controller's ingress and egress, but not the gateway's. Add to an overlay: `components: [../../components/network-policy]`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - networkpolicy.yaml
