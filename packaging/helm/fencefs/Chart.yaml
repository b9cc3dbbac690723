apiVersion: v2
name: fencefs
description: Volumes on each node's local disk for the KV caches of vLLM, SGLang and LMCache
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.26.0-0"
