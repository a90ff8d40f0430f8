# The metadata stores from which compose.yaml takes one. Each is a single server, like the machine that it runs on.
services:
  etcd:
    image: gcr.io/etcd-development/etcd:v3.5.36
    restart: unless-stopped
    command:
      - etcd
      - --data-dir=/data/etcd
      - --listen-client-urls=http://0.0.0.0:2379
      - --listen-peer-urls=http://127.0.0.1:2380
      - --advertise-client-urls=http://metadata:2379
      # By default etcd keeps every old value, until its quota is reached and it refuses all writes.
      - --auto-compaction-retention=15m
    volumes: [metadata:/data]
    healthcheck:
      test: [CMD, etcdctl, --endpoints=127.0.0.1:2379, endpoint, health]
      interval: 10s
      start_period: 1m

  zookeeper:
    image: zookeeper:3.9
    restart: unless-stopped
    entrypoint:
      - sh
      - -ec
      - |
        printf '%s\n' dataDir=/data/zookeeper clientPort=2181 tickTime=2000 maxClientCnxns=0 \
          autopurge.purgeInterval=1 admin.enableServer=false > /data/zoo.cfg
        exec zkServer.sh start-foreground /data/zoo.cfg
    volumes: [metadata:/data]
    healthcheck:
      test: [CMD, bash, -ec, "exec 3<>/dev/tcp/127.0.0.1/2181; echo srvr >&3; timeout 4 grep -q Mode: <&3"]
      interval: 10s
      start_period: 1m
