apiVersion: v2
name: overlay
description: An encrypted pod network with Services, network policies and load balancer addresses.
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.30.0-0"
keywords: [cni, network, wireguard]
