# Builds the ConfigMap that the controller mounts. To add a policy, put it in this directory, check it
# with `trimtab validate policies`, list it in `files`, remove the examples that you do not use, and re-apply the overlay.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
configMapGenerator:
  - name: trimtab-policies
    files: [fastapi.yaml, generic.yaml, triton.yaml, vllm.yaml]
generatorOptions:
  # Keep the name stable: the controller reloads changed files without a rollout.
  disableNameSuffixHash: true
