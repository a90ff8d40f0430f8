image:
  repository: hulse
  tag: latest
  pullPolicy: IfNotPresent

# Keys of Pulsar's standalone.conf. Clients outside of the cluster need advertisedAddress.
config: {}

storage:
  size: 20Gi
  # Empty: the cluster's default class. It must be a disk of the node or a block device, not a network file system.
  className: ""

# --memory-limit; the container gets a third more.
memory: 512Mi
cpu: 500m

service:
  type: ClusterIP
