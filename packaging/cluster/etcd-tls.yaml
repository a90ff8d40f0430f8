# Adds to secure.yaml that etcd uses TLS, and admits only the servers, by their certificate. See docs/security/cluster.md.
#
#   docker compose -f nodes.yaml -f secure.yaml -f etcd-tls.yaml up --wait
x-etcd-client: &client
  configs: [{ source: etcd-client, target: /etc/hulse/etcd.yaml }]
  environment:
    PULSAR_PREFIX_metadataStoreUrl: etcd:https://metadata:2379
    PULSAR_PREFIX_metadataStoreConfigPath: /etc/hulse/etcd.yaml

services:
  metadata:
    secrets: [cert.pem, key.pem]
    command:
      - etcd
      - --data-dir=/data/etcd
      - --listen-client-urls=https://0.0.0.0:2379
      - --listen-peer-urls=http://127.0.0.1:2380
      - --advertise-client-urls=https://metadata:2379
      - --auto-compaction-retention=15m
      - --cert-file=/run/secrets/cert.pem
      - --key-file=/run/secrets/key.pem
      - --client-cert-auth
      - --trusted-ca-file=/run/secrets/cert.pem
    healthcheck:
      test:
        - CMD
        - etcdctl
        - --endpoints=https://localhost:2379
        - --cacert=/run/secrets/cert.pem
        - --cert=/run/secrets/cert.pem
        - --key=/run/secrets/key.pem
        - endpoint
        - health
  node-1: *client
  node-2: *client
  node-3: *client
  proxy: *client

configs:
  etcd-client:
    content: |
      useTls: true
      authority: localhost
      tlsTrustCertsFilePath: /run/secrets/cert.pem
      tlsCertificateFilePath: /run/secrets/cert.pem
      tlsKeyFilePath: /run/secrets/key.pem
