apiVersion: v2
name: application
description: The workloads of the scenario cluster-restore, for the namespaces shop and blog
version: 1.0.0
