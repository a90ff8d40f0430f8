image:
  repository: hulse
  tag: latest
  pullPolicy: IfNotPresent

# Keys of Pulsar's standalone.conf. Set advertisedAddress for clients outside the Kubernetes cluster.
config: {}

storage:
  size: 20Gi
  # If empty, the default storage class is used. It must provide a local disk or a block device, not a network file system.
  className: ""

# The server's --memory-limit, which is also the container's memory request.
memory: 512Mi
cpu: 500m

service:
  type: ClusterIP
