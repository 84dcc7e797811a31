apiVersion: v2
name: kvstore
description: A strongly consistent key-value store, and the API gateway that keeps its tokens and limits there
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.27.0-0"
