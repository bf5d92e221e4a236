"""Reading of autoscalers, workloads and pods from Kubernetes, and which pods are a policy's servers."""
