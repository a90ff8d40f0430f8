# Adds JWT authentication, authorization and TLS to nodes.yaml, and opens ports for Kafka, MQTT and AMQP.
# docs/security/cluster.md creates the three secrets at the end of this file. It needs Docker Compose 2.24.4 or newer.
#
#   docker compose -f nodes.yaml -f secure.yaml up --wait
x-node-keys: &node-keys
  PULSAR_PREFIX_securityDirectory: /run/secrets
  PULSAR_PREFIX_kafkaListeners: SASL_SSL://0.0.0.0:9093
  PULSAR_PREFIX_mqttListeners: mqtt+ssl://0.0.0.0:8883
  PULSAR_PREFIX_amqpListeners: amqp+ssl://0.0.0.0:5671
  PULSAR_PREFIX_consoleOpenToEveryone: "false"

x-secure-node: &node
  secrets: [secret.key, cert.pem, key.pem]
  healthcheck:
    test:
      - CMD
      - hulse
      - admin
      - --admin-url=https://localhost:8443
      - --tls-trust-cert-path=/run/secrets/cert.pem
      - --auth-plugin=token
      - --auth-params=exec:hulse tokens create --secret-key /run/secrets/secret.key --subject hulse-node --expiry-time 1m --issued-at
      - brokers
      - healthcheck

# The proxy carries only Pulsar's protocol and HTTP, so each node publishes its other ports.
services:
  node-1:
    <<: *node
    environment: { <<: *node-keys, PULSAR_PREFIX_kafkaAdvertisedListeners: "SASL_SSL://localhost:9093" }
    ports: ["127.0.0.1:9093:9093", "127.0.0.1:8883:8883", "127.0.0.1:5671:5671"]
  node-2:
    <<: *node
    environment: { <<: *node-keys, PULSAR_PREFIX_kafkaAdvertisedListeners: "SASL_SSL://localhost:19093" }
    ports: ["127.0.0.1:19093:9093", "127.0.0.1:18883:8883", "127.0.0.1:15671:5671"]
  node-3:
    <<: *node
    environment: { <<: *node-keys, PULSAR_PREFIX_kafkaAdvertisedListeners: "SASL_SSL://localhost:29093" }
    ports: ["127.0.0.1:29093:9093", "127.0.0.1:28883:8883", "127.0.0.1:25671:5671"]

  # The proxy passes each client's credentials on to the nodes, and has none of its own.
  proxy:
    secrets: [cert.pem, key.pem]
    healthcheck:
      test: [CMD, hulse, admin, "--admin-url=https://localhost:8443", --tls-trust-cert-path=/run/secrets/cert.pem, brokers, ping]
    environment:
      PULSAR_PREFIX_securityDirectory: /run/secrets
    ports: !override ["127.0.0.1:6651:6651", "127.0.0.1:8443:8443"]

# A secret from a file would keep the file's owner and mode, and the server's user could not read it.
secrets:
  secret.key: { environment: HULSE_SECRET_KEY }
  cert.pem: { environment: HULSE_CERTIFICATE }
  key.pem: { environment: HULSE_PRIVATE_KEY }
