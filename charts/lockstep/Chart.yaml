apiVersion: v2
name: lockstep
description: The Lockstep operator, which runs replicated state machines
type: application
version: 0.1.4
appVersion: 0.1.4
# The newest features in use are quantities and `fieldPath` in CEL rules, which are on by default since Kubernetes 1.29.
kubeVersion: ">=1.30.0-0"
