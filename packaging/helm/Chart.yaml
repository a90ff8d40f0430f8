apiVersion: v2
name: hulse
description: Pulsar and BookKeeper in one process
type: application
version: 0.2.0
appVersion: 0.2.0
