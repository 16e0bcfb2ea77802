# The operator installs and upgrades this CRD. Raise the revision with every change.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: storagevolumes.ashlar.io
  annotations:
    ashlar.io/revision: "1"
spec:
  group: ashlar.io
  scope: Namespaced
  names: { kind: StorageVolume, plural: storagevolumes, singular: storagevolume, categories: [ashlar] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      additionalPrinterColumns:
        - { name: Claim, type: string, jsonPath: '.status.claim' }
        - { name: Health, type: string, jsonPath: '.status.health' }
        - { name: Size, type: string, jsonPath: '.status.size' }
        - { name: Replicas, type: integer, jsonPath: '.status.replicaCount' }
        - { name: Pool, type: string, jsonPath: '.status.pool' }
        - { name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Healthy")].message', priority: 1 }
        - { name: Age, type: date, jsonPath: '.metadata.creationTimestamp' }
      schema:
        openAPIV3Schema:
          description: The status of a volume. The operator undoes any edit or deletion.
          type: object
          properties:
            status:
              type: object
              properties:
                id: { type: string }
                claim: { type: string }
                pool: { type: string }
                size: { type: string }
                health: { type: string }
                replicaCount: { type: integer }
                attachedTo: { type: array, items: { type: string } }
                replicas:
                  type: array
                  items:
                    type: object
                    properties:
                      node: { type: string }
                      path: { type: string }
                      state: { type: string }
                conditions:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status]
                    properties:
                      type: { type: string }
                      status: { type: string, enum: ["True", "False", Unknown] }
                      reason: { type: string }
                      message: { type: string }
                      lastTransitionTime: { type: string, format: date-time }
