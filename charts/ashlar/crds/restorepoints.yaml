# The operator installs and upgrades this CRD. Raise the revision with every change.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: restorepoints.ashlar.io
  annotations:
    ashlar.io/revision: "1"
spec:
  group: ashlar.io
  scope: Namespaced
  names: { kind: RestorePoints, plural: restorepoints, singular: restorepoint, categories: [ashlar] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      additionalPrinterColumns:
        - { name: Bound, type: boolean, jsonPath: '.status.bound' }
        - { name: Snapshots, type: integer, jsonPath: '.status.snapshots' }
        - { name: Last Snapshot, type: date, jsonPath: '.status.lastSnapshot' }
        - { name: Backups, type: integer, jsonPath: '.status.backups' }
        - { name: Last Backup, type: date, jsonPath: '.status.lastBackup' }
        - { name: Repository, type: string, jsonPath: '.status.conditions[?(@.type=="BackupsListed")].reason' }
      schema:
        openAPIV3Schema:
          description: The snapshots and backups of the claim of this name. The operator undoes any edit or deletion.
          type: object
          properties:
            status:
              type: object
              properties:
                bound:
                  description: False if the claim is gone, and only its backups remain.
                  type: boolean
                snapshots: { type: integer }
                backups: { type: integer }
                lastSnapshot: { type: string, format: date-time }
                lastBackup:
                  description: The newest backup of the claim's current volume.
                  type: string
                  format: date-time
                points:
                  description: The newest 500, newest first.
                  type: array
                  items:
                    type: object
                    properties:
                      id: { type: string }
                      type: { type: string, enum: [Snapshot, Backup] }
                      time: { type: string, format: date-time }
                      size: { type: string }
                      schedule: { type: string }
                      earlierVolume:
                        description: The backup is of a volume that the claim no longer has.
                        type: boolean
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
