# standalone: one server with a persistent volume.
# nodes: servers that are each a broker and a bookie, proxies and a metadata store. It uses the values of mode cluster,
#   with `node` in place of `broker`, `bookie` and `autorecovery`. It is recommended for production.
# cluster: brokers, bookies, auto-recovery, proxies and a metadata store.
# The data of one mode cannot be used in another.
mode: standalone

image:
  repository: hulse
  # The tag of an earlier release than the chart's must begin with its version, such as 0.6.0.
  tag: latest
  pullPolicy: IfNotPresent
  # Names of the Secrets with the credentials for the registry.
  pullSecrets: []

# JWT authentication and authorization for the clients of every protocol.
authentication:
  enabled: false
  # An existing Secret with secret.key, which verifies tokens, and broker.token, the token of a superuser.
  secret: ""
  # The Secret has public.key instead of secret.key.
  publicKey: false
  superUsers: [admin]

# TLS instead of plaintext for clients, proxies, brokers and bookies. It does not cover the chart's metadata store.
tls:
  enabled: false
  # An existing Secret with tls.crt, tls.key and ca.crt. docs/start/kubernetes.md lists the names that the certificate needs.
  secret: ""
  # Lets cert-manager create and renew that Secret. These are fields of a Certificate's `spec`, at least
  # `issuerRef: { name: NAME }`. The chart adds its own names to `dnsNames`. The issuer must provide ca.crt.
  certificate: {}

# Each switch opens the usual port of a protocol.
protocols:
  kafka: false
  mqtt: false
  amqp: false
  rocketmq: false
  # In mode cluster: the Service RELEASE-protocols, which has these ports.
  service:
    type: ClusterIP
    annotations: {}
    # An overlay for it and for the Services of single brokers, like service.template.
    template: {}
  # In mode cluster, for clients outside Kubernetes: each broker gets such a Service too, and advertises
  # RELEASE-broker-N.DOMAIN on port 9094 for Kafka and 9878 for RocketMQ.
  externalDomain: ""
  # The same without load balancers: broker N gets this node port plus N, and advertises it.
  nodePorts:
    kafka: 0
    rocketmq: 0
    # A name or address that leads to the hosts. If empty, each broker advertises the address of its own host.
    host: ""

# The service account of all pods. Only `zones` needs a permission; annotations can give it access to an object store.
serviceAccount:
  create: false
  # If empty, a created account has the name of the release, and otherwise the namespace's default is used.
  name: ""
  annotations: {}

# Names of existing Secrets, such as keys and certificates. Each is mounted at /secrets/NAME in every Hulse container.
secrets: []
# Further environment variables of every Hulse container, in the format of Kubernetes. A variable named
# PULSAR_PREFIX_<key> with `valueFrom.secretKeyRef` sets a key from a Secret.
env: []

# The Service that clients connect to. It has the name of the release.
service:
  type: ClusterIP
  annotations: {}
  # An overlay for the Service, such as `spec: { loadBalancerSourceRanges: [192.0.2.0/24] }`.
  template: {}

# An overlay for the template of every pod, with `metadata` and `spec`. Maps are merged, and `null` removes a field. The
# items of a list are merged by their `name`, where "*" stands for all; a list without names is replaced.
podTemplate: {}

console:
  # An Ingress for the web console and the REST API that it uses. It is created if `host` is set, and needs authentication.
  ingress:
    host: ""
    className: ""
    # The Secret with the certificate for that name. If empty, the Ingress controller uses its default.
    tlsSecret: ""
    annotations: {}

monitoring:
  # A PodMonitor for the Prometheus Operator that scrapes the Hulse pods of this release. It comes with a
  # PrometheusRule that lists those pods, so that one that is missing raises an alert.
  podMonitor: false
  # Fields that replace or add to those of its endpoint for standalone servers, brokers and proxies, such as
  # `authorization`, or `port: https`, `scheme: https` and `tlsConfig` if the plaintext port is closed.
  # With authentication, it needs the token of one of readOnlyRoles: `authorization: { credentials: { name: SECRET, key: KEY } }`.
  webEndpoint: {}
  # The same for bookies and auto-recovery. With httpServerEnabled, set `port: admin`, and admit Prometheus to that
  # port with a NetworkPolicy of your own.
  bookieEndpoint: {}
  # A PrometheusRule with monitoring/alerts.yaml. The rules cover all clusters that a Prometheus scrapes, so one
  # release is enough.
  alerts: false
  # The labels by which your Prometheus selects these two resources, such as `release: kube-prometheus-stack`.
  labels: {}
  # A ConfigMap with monitoring/dashboard.json, labelled for Grafana's dashboard sidecar. One release is enough.
  dashboard: false

# ---- mode: standalone ----

# Keys of Pulsar's standalone.conf. Set advertisedAddress for clients outside the Kubernetes cluster.
# To close a plaintext port, set its TLS port and give the plaintext port the value "".
config: {}

storage:
  size: 20Gi
  # If empty, the default storage class is used. It must provide a local disk or a block device, not a network file system.
  className: ""

# The server's --memory-limit in Mi or Gi, which is also the container's memory request.
memory: 512Mi
cpu: 500m
# The container's `limits` and `requests`, which replace the two values above. With limits.memory, --memory-limit is
# three quarters of it.
resources: {}

# ---- mode: cluster ----
#
# Each component below also takes `resources`, `nodeSelector`, `tolerations`, `affinity` and a `podTemplate` of its own.
# All but `metadata` take `secrets` and `env` for their own containers.

# Pulsar's clusterName. If empty, it is the name of the release.
clusterName: ""
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local
# Admit only the pods of this release to the bookies and the metadata store, which have ports without authentication.
networkPolicy: true
# Never put two nodes, two bookies or two members of the metadata store on one host. Otherwise that is only preferred.
separateHosts: false
# Spread the pods over the zones, and the replicas of each message too. Every host needs the label. The chart creates a
# ClusterRole that lets the service account read hosts.
zones:
  enabled: false
  label: topology.kubernetes.io/zone
# How long the cluster's DNS caches an answer. The server in a new pod waits this long before it starts.
dnsCacheSeconds: 30

metadata:
  # The metadata store that the chart runs: etcd or zookeeper.
  store: etcd
  # The URL of an existing store, such as zk:zk1:2181,zk2:2181 or etcd:https://etcd:2379. If set, the chart runs none.
  url: ""
  # An upgrade to another store is refused, unless this is the former URL. Set it once you have copied the metadata.
  movedFrom: ""
  # The file with the certificates and credentials for an existing store (metadataStoreConfigPath), below /secrets.
  configPath: ""
  # 1, 3 or 5. It cannot be changed after the installation.
  replicas: 3
  # Whether a member of etcd that has lost its volume joins again. That needs `etcdctl` in the image.
  rejoin: true
  # A password for the chart's etcd. docs/start/kubernetes.md has the steps for a release that is installed.
  authentication:
    # etcd rejects clients without the password.
    enabled: false
    # An existing Secret with the file etcd.yaml, which has the lines `user: root` and `password: PASSWORD`.
    secret: ""
  # Serve no clients and leave the store alone, for `hulse metadata restore`. docs/start/kubernetes.md has the steps.
  restoring: false
  images:
    etcd: gcr.io/etcd-development/etcd:v3.5.36
    zookeeper: zookeeper:3.9
    # For `rejoin` and `authentication`: an image with `cp` and a statically linked /bin/sh, which etcd's pods copy.
    shell: busybox:1.37.0-musl
  storage:
    size: 8Gi
    className: ""
  memory: 512Mi
  cpu: 250m

node:
  # If you lower this, `helm upgrade` first moves the data. With other tools, first run `hulse node remove` yourself.
  replicas: 3
  # Keys of broker.conf and bookkeeper.conf.
  config: {}
  storage:
    size: 100Gi
    className: ""
  memory: 1Gi
  cpu: "1"

bookie:
  # Lower this by one at a time, and decommission the bookie that went before you go on.
  replicas: 3
  # Keys of bookkeeper.conf. They apply to auto-recovery too.
  config:
    # A pod that restarts should not cause its ledgers to be copied.
    lostBookieRecoveryDelay: 300
  storage:
    size: 100Gi
    className: ""
  memory: 512Mi
  cpu: 500m

autorecovery:
  replicas: 1
  # Keys of bookkeeper.conf that differ from those of the bookies.
  config: {}
  memory: 128Mi
  cpu: 100m

broker:
  replicas: 3
  # Keys of broker.conf.
  config: {}
  memory: 512Mi
  cpu: 500m

proxy:
  # With 0, the Service leads to the brokers, and only clients inside the Kubernetes cluster can connect.
  replicas: 2
  # Keys of proxy.conf.
  config: {}
  memory: 128Mi
  cpu: 250m
