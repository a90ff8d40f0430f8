# The names of the values that the templates read. Below a name without children, everything is passed on.
top:
  # These two belong to a chart that includes this one.
  global:
  enabled:
  mode:
  image: { repository, tag, pullPolicy, pullSecrets }
  authentication: { enabled, secret, publicKey, superUsers }
  tls: { enabled, secret, certificate }
  protocols: { kafka, mqtt, amqp, rocketmq, externalDomain, nodePorts: { kafka, rocketmq, host },
    service: { type, annotations, template } }
  serviceAccount: { create, name, annotations }
  secrets:
  env:
  service: { type, annotations, template }
  podTemplate:
  console: { ingress: { host, className, tlsSecret, annotations } }
  monitoring: { podMonitor, webEndpoint, bookieEndpoint, alerts, labels, dashboard }
  config:
  storage: &storage { size, className }
  memory:
  cpu:
  resources: &resources { limits, requests }
  clusterName:
  clusterDomain:
  networkPolicy:
  separateHosts:
  zones: { enabled, label }
  dnsCacheSeconds:
  metadata: { store, url, movedFrom, configPath, replicas, rejoin, restoring, authentication: { enabled, secret },
    images: { etcd, zookeeper, shell }, storage: *storage, memory, cpu, resources: *resources, nodeSelector, tolerations, affinity, podTemplate }

# Each of node, bookie, autorecovery, broker and proxy.
component: { replicas, config, secrets, env, storage: *storage,
  memory, cpu, resources: *resources, nodeSelector, tolerations, affinity, podTemplate }
