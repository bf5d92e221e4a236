# A Redis for the controller and the gateway, with a volume and the settings that jobs need. List it after `gateway`, and create its password:
# `kubectl create secret generic trimtab-redis --from-literal=password="$(openssl rand -hex 24)"`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - redis.yaml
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
                  - { name: TRIMTAB_REDIS_URL, value: "redis://trimtab-redis:6379/0" }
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
                  - { name: TRIMTAB_REDIS_URL, value: "redis://trimtab-redis:6379/0" }
                  - { name: TRIMTAB_REDIS_PASSWORD_FILE, value: /etc/trimtab/redis/password }
                volumeMounts:
                  - { name: redis-password, mountPath: /etc/trimtab/redis, readOnly: true }
            volumes:
              - { name: redis-password, secret: { secretName: trimtab-redis } }
