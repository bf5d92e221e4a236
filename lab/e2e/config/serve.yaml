# `trimtab serve` from the image, with the restrictions of examples/compose.
apiVersion: apps/v1
kind: Deployment
metadata: { name: serve, namespace: models }
spec:
  selector: { matchLabels: { app: serve } }
  template:
    metadata: { labels: { app: serve } }
    spec:
      containers:
        - name: serve
          image: "$image"
          args: $args
          securityContext: { runAsUser: $user, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          readinessProbe: { httpGet: { path: /v1/models, port: 10000 }, periodSeconds: 1 }
          volumeMounts: [{ name: tmp, mountPath: /tmp }]
      volumes: [{ name: tmp, emptyDir: { medium: Memory } }]
