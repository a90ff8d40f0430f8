# Production values for separate brokers and bookies, which keep two copies of each message.
# For a new cluster, start from values-production-nodes.yaml.
# Create the three Secrets first; values.yaml describes them.
mode: cluster
# This needs three hosts.
separateHosts: true

authentication: { enabled: true, secret: hulse-jwt }
tls: { enabled: true, secret: hulse-tls }
serviceAccount: { create: true }

metadata:
  authentication: { enabled: true, secret: hulse-etcd }
  resources: { limits: { memory: 1Gi } }
bookie:
  resources: { limits: { memory: 1Gi } }
  config:
    # With Pulsar's defaults for this key and for the rollover, consumed messages stay on disk for 20 minutes.
    gcWaitTime: 60000
autorecovery:
  resources: { limits: { memory: 512Mi } }
broker:
  resources: { limits: { memory: 2Gi } }
  config:
    managedLedgerMinLedgerRolloverTimeMinutes: 1
proxy:
  resources: { limits: { memory: 256Mi } }
