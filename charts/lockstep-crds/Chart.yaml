apiVersion: v2
name: lockstep-crds
description: Lockstep's CustomResourceDefinition, which is kept when this chart is uninstalled
type: application
version: 0.1.4
appVersion: 0.1.4
kubeVersion: ">=1.30.0-0"
