# Objects that the suite needs beside the chart's.
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: { name: silver }
driverName: csi.ashlar.io
parameters: { writeIops: "5000" }
---
# The suite copies a group class's deletionPolicy into its parameters. Ashlar refuses unknown parameters.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: { name: group-class }
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [groupsnapshot.storage.k8s.io]
        apiVersions: ["*"]
        operations: [CREATE]
        resources: [volumegroupsnapshotclasses]
  matchConditions: [{ name: has-parameters, expression: has(object.parameters) }]
  reinvocationPolicy: Never
  mutations:
    - patchType: JSONPatch
      jsonPatch: { expression: '[JSONPatch{op: "remove", path: "/parameters"}]' }
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: { name: group-class }
spec: { policyName: group-class }
---
# The group cases ignore SupportedSizeRange and restore into claims of 1Mi. Ashlar's smallest ext4
# has 16Mi, and the provisioner refuses a claim that is smaller than its snapshot.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: { name: claim-size }
spec:
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [persistentvolumeclaims] }
  matchConditions: [{ name: too-small, expression: 'dyn(object).spec.resources.requests["storage"] == "1Mi"' }]
  reinvocationPolicy: Never
  mutations:
    - patchType: JSONPatch
      jsonPatch: { expression: '[JSONPatch{op: "replace", path: "/spec/resources/requests/storage", value: "16Mi"}]' }
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: { name: claim-size }
spec: { policyName: claim-size }
