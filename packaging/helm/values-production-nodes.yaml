# The recommended start for production: three nodes, which keep three copies of each message.
# Create the three Secrets first; values.yaml describes them.
mode: nodes
# This needs three hosts. If they are in different zones, also set zones.enabled.
separateHosts: true

authentication: { enabled: true, secret: hulse-jwt }
tls: { enabled: true, secret: hulse-tls }
serviceAccount: { create: true }

metadata:
  authentication: { enabled: true, secret: hulse-etcd }
  resources: { limits: { memory: 1Gi } }
node:
  resources: { limits: { memory: 3Gi } }
  config:
    # With Pulsar's default, consumed messages stay on disk for ten minutes longer.
    managedLedgerMinLedgerRolloverTimeMinutes: 1
proxy:
  resources: { limits: { memory: 256Mi } }
