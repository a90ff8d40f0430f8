apiVersion: v2
name: hulse
description: Pulsar and BookKeeper in one process
type: application
version: 0.1.0
appVersion: 0.1.0
