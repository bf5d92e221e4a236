# Stands in for a StorageClass.
apiVersion: v1
kind: PersistentVolume
metadata: { name: "$name" }
spec: { capacity: { storage: 5Gi }, accessModes: [ReadWriteOnce], hostPath: { path: "$path" } }
