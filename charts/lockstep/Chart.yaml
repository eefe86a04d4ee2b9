apiVersion: v2
name: lockstep
description: The Lockstep operator, which runs replicated state machines
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
