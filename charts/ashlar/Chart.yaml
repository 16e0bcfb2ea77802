apiVersion: v2
name: ashlar
description: Replicated block storage for Kubernetes from the disks that the nodes already have
type: application
version: 0.5.0
appVersion: 0.5.0
# Ordinals that start at 1 (StatefulSet.spec.ordinals) are stable since 1.31.
kubeVersion: ">=1.31.0-0"
keywords: [storage, csi, block, replication]
