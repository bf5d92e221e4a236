# A minimal definition of KEDA's ScaledObject, written for Trimtab's tests. Do not install it on a real cluster.
# It types the fields that Trimtab reads or writes, and accepts all others unchecked.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: scaledobjects.keda.sh
spec:
  group: keda.sh
  scope: Namespaced
  names:
    kind: ScaledObject
    listKind: ScaledObjectList
    plural: scaledobjects
    singular: scaledobject
    shortNames: [so]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              required: [scaleTargetRef, triggers]
              x-kubernetes-validations:
                - rule: "!has(self.minReplicaCount) || self.minReplicaCount <= (has(self.maxReplicaCount) ? self.maxReplicaCount : 100)"
                  message: minReplicaCount must be less than or equal to maxReplicaCount
              properties:
                scaleTargetRef:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  required: [name]
                  properties:
                    apiVersion: { type: string }
                    kind: { type: string }
                    name: { type: string }
                idleReplicaCount: { type: integer, format: int32, minimum: 0 }
                minReplicaCount: { type: integer, format: int32, minimum: 0 }
                maxReplicaCount: { type: integer, format: int32, minimum: 1 }
                # No list type is declared, so the list is atomic: a manager that changes one trigger owns them all.
                triggers:
                  type: array
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    required: [type, metadata]
                    properties:
                      type: { type: string }
                      metadata:
                        type: object
                        additionalProperties: { type: string }
            status:
              type: object
              x-kubernetes-preserve-unknown-fields: true
              properties:
                triggersActivity:
                  type: object
                  additionalProperties:
                    type: object
                    properties:
                      isActive: { type: boolean }
