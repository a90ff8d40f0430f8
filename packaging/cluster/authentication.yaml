# Adds JWT authentication to compose.yaml. The role `admin` is the superuser, and the brokers use it too.
#
#   hulse tokens create-secret-key --base64 --output secret.key
#   hulse tokens create --secret-key secret.key --subject admin > admin.token
#   export HULSE_SECRET_KEY=$(cat secret.key) HULSE_ADMIN_TOKEN=$(cat admin.token)
#   docker compose -f compose.yaml -f authentication.yaml up --wait
x-healthcheck: &healthcheck
  test:
    - CMD
    - hulse
    - admin
    - --admin-url=http://127.0.0.1:8080
    - --auth-plugin=token
    - --auth-params=file:///run/secrets/admin-token
    - brokers
    - healthcheck

x-broker: &broker
  secrets: [secret-key, admin-token]
  healthcheck: *healthcheck
  environment:
    PULSAR_PREFIX_authenticationEnabled: "true"
    PULSAR_PREFIX_authenticationProviders: org.apache.pulsar.broker.authentication.AuthenticationProviderToken
    PULSAR_PREFIX_tokenSecretKey: file:///run/secrets/secret-key
    PULSAR_PREFIX_authorizationEnabled: "true"
    PULSAR_PREFIX_superUserRoles: admin
    PULSAR_PREFIX_brokerClientAuthenticationPlugin: org.apache.pulsar.client.impl.auth.AuthenticationToken
    PULSAR_PREFIX_brokerClientAuthenticationParameters: file:///run/secrets/admin-token

x-secured-bookie: &bookie
  environment:
    PULSAR_PREFIX_bookieAuthenticationEnabled: "true"

services:
  bookie-1: *bookie
  bookie-2: *bookie
  bookie-3: *bookie
  autorecovery: *bookie
  broker-1: *broker
  broker-2: *broker
  broker-3: *broker
  # The proxy passes each client's token on to the brokers. Only its health check needs one.
  proxy:
    secrets: [admin-token]
    healthcheck: *healthcheck

# A secret from a file would keep the file's owner and mode, and the server's user could not read it.
secrets:
  secret-key: { environment: HULSE_SECRET_KEY }
  admin-token: { environment: HULSE_ADMIN_TOKEN }
