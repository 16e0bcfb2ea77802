# The operator installs and upgrades this CRD. Raise the revision with every change.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumereverts.ashlar.io
  annotations:
    ashlar.io/revision: "4"
spec:
  group: ashlar.io
  scope: Namespaced
  names: { kind: VolumeRevert, plural: volumereverts, singular: volumerevert, categories: [ashlar] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Claim, type: string, jsonPath: '.spec.claimName' }
        - { name: Point, type: string, jsonPath: '.status.point.time' }
        - { name: Type, type: string, jsonPath: '.status.point.type' }
        - { name: Phase, type: string, jsonPath: '.status.phase' }
        - { name: Message, type: string, jsonPath: '.status.message' }
        - { name: Age, type: date, jsonPath: '.metadata.creationTimestamp' }
      schema:
        openAPIV3Schema:
          description: A request to overwrite an unused claim with its snapshot or with a backup. It runs once.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [claimName]
              x-kubernetes-validations:
                - rule: "[has(self.point), has(self.time), has(self.volumeSnapshotName), has(self.backupId)].exists_one(set, set)"
                  message: set one of point, time, volumeSnapshotName and backupId
                - rule: self == oldSelf
                  message: a request cannot change; create another
              properties:
                claimName:
                  description: The claim in this namespace to overwrite.
                  type: string
                  pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                  maxLength: 253
                point:
                  description: The id of one of the claim's RestorePoints.
                  type: string
                  pattern: ^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$
                  maxLength: 36
                time:
                  description: Use the claim's newest restore point at or before this time, such as 2027-01-31T14:00:00+01:00.
                  type: string
                  maxLength: 40
                  x-kubernetes-validations:
                    - rule: self.matches('^[0-9]{4}(-[0-9]{2}){2}T[0-9]{2}(:[0-9]{2}){2}([.][0-9]+)?(Z|[-+][0-9]{2}:[0-9]{2})$')
                      message: write it with seconds and a zone, like 2027-01-31T14:00:00+01:00 or 2027-01-31T13:00:00Z
                volumeSnapshotName:
                  description: A VolumeSnapshot of that claim, or one that is a backup.
                  type: string
                  pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                  maxLength: 253
                backupId:
                  description: A backup in the default repository, of a claim in this namespace.
                  type: string
                  pattern: ^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$
                  maxLength: 36
                noUndo:
                  description: Reuse the space of the current contents. An interrupted request then cannot be rolled back.
                  type: boolean
            status:
              type: object
              properties:
                phase: { type: string, enum: [Pending, Running, Succeeded, Failed] }
                message: { type: string }
                point:
                  description: The chosen restore point.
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
