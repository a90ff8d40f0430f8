apiVersion: v2
name: hulse
description: Pulsar and BookKeeper in one binary, as one standalone server or as a cluster
type: application
version: 0.9.0
appVersion: 0.9.0
