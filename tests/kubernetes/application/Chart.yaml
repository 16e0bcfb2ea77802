# The workload of the scenario move-claim: five claims of a Deployment, and five of a StatefulSet.
apiVersion: v2
name: application
version: 1.0.0
