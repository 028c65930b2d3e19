apiVersion: v2
name: mosec
description: A cluster that serves Python models, with a control plane, gateways and agents
type: application
version: 0.5.0
appVersion: 0.5.0
# The first version with `sleep` in lifecycle hooks.
kubeVersion: ">=1.30.0-0"
