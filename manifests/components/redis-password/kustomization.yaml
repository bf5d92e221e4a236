# The password of the controller's Redis user, from a Secret: `kubectl create secret generic trimtab-redis --from-file=password`. Add to an
# overlay `components: [../../components/redis-password]`, after `gateway` if you have it, and name the user in each URL: redis://controller@redis:6379/0.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: trimtab
      spec:
        template:
          spec:
            containers:
              - name: trimtab
                env:
                  - { name: TRIMTAB_REDIS_PASSWORD_FILE, value: /etc/trimtab/redis/password }
                volumeMounts:
                  - { name: redis-password, mountPath: /etc/trimtab/redis, readOnly: true }
            volumes:
              - { name: redis-password, secret: { secretName: trimtab-redis } }
  - target: { kind: Deployment, name: trimtab-gateway } # if the gateway component is installed
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: trimtab-gateway
      spec:
        template:
          spec:
            initContainers:
              - name: picker
                env:
                  - { name: TRIMTAB_REDIS_PASSWORD_FILE, value: /etc/trimtab/redis/password }
                volumeMounts:
                  - { name: redis-password, mountPath: /etc/trimtab/redis, readOnly: true }
            volumes:
              - { name: redis-password, secret: { secretName: trimtab-redis } }
