"""`hulse check-source` against servers. Hulse stands in for Pulsar and Kafka, and its answers confirm the findings."""

import contextlib
import http.server
import json
import subprocess
import threading

import amqp_support
import confluent_kafka.admin
import kafka_clients
import pytest
from certificates import Authority
from confluent_kafka.admin import NewTopic, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion
from hulse import BINARY, free_port
from kafka_support import client_options, error_code, kafka, result
from pages import blocks, follow
from test_authentication import token
from test_kafka import guarded, plain
from test_kafka_acls import acl

assert kafka and guarded  # Fixtures.

SECRET = "geheim"


def check(*arguments):
    """Returns the exit code and all output, in which there must be no secret."""
    command = [BINARY, "check-source", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert SECRET not in done.stdout + done.stderr
    return done.returncode, done.stdout + done.stderr


def findings(code, *arguments):
    """Returns `LEVEL OBJECT` for each finding."""
    returned, output = check(*arguments, "--output", "json")
    assert returned == code, output
    print(output)
    found = json.loads(output)["findings"]
    assert all(finding["problem"] and finding["wayOut"] for finding in found)
    return {f"{finding['level']} {name}" for finding in found for name in finding["objects"]}


def client_properties(folder, protocol, mechanism, user, password, **more):
    login = f'{kafka_clients.PLAIN_LOGIN} required username="{user}" password="{password}";'
    values = {"security.protocol": protocol, "sasl.mechanism": mechanism, "sasl.jaas.config": login}
    return "--command-config", kafka_clients.properties(folder / "client.properties", values | more)


@contextlib.contextmanager
def answering(pages):
    """Serves JSON by path, and 403 for other paths. Yields its address, and the method and credentials of requests."""
    requests = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def parse_request(self):
            is_valid = super().parse_request()
            requests.append((self.command, self.headers["Authorization"]))
            return is_valid

        def do_GET(self):
            self.send_response(200 if self.path in pages else 403)
            self.end_headers()
            self.wfile.write(json.dumps(pages.get(self.path, {})).encode())

    with http.server.HTTPServer(("127.0.0.1", free_port()), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", requests
        server.shutdown()


def test_the_example_of_the_manual(tmp_path):
    follow(blocks("docs/start/checking-a-source.md"), tmp_path)


def test_a_refused_key_is_one_that_stops_a_broker(tmp_path):
    conf, stops = tmp_path / "broker.conf", ["entryFilterNames=jms", "loadManagerClassName=a.ExtensibleLoadManagerImpl"]
    others = [f"metadataStoreUrl=etcd:http://a:{SECRET}@b:2379", "numHttpServerThreads=77", f"myPassword={SECRET}"]
    conf.write_text("\n".join(stops + others))
    assert findings(1, "pulsar", conf) == {
        *("refused entryFilterNames", "refused loadManagerClassName", "differs metadataStoreUrl"),
        *("ignored numHttpServerThreads", "ignored myPassword"),
    }
    for line in stops:
        done = subprocess.run([BINARY, "config", "check", "broker", "--set", line], capture_output=True, text=True)
        assert done.returncode == 1 and line.split("=")[0] in done.stderr


def test_a_running_pulsar_is_read_with_the_credentials_of_a_superuser(guarded):
    server = guarded(brokerDeduplicationEnabled="true")
    server.announce("denied|authentication failed")
    sni = {"serviceUrl": "http://b:8080", "proxyServiceUrl": "pulsar+ssl://p:4443", "proxyProtocol": "SNI"}
    assert server.call("PUT", "/admin/v2/clusters/far", sni | {"authenticationParameters": SECRET})[0] == 200
    found = findings(1, "pulsar", server.web, "--auth-plugin", "token", "--auth-params", token("admin"))
    assert {"refused cluster far", "differs brokerDeduplicationEnabled"} <= found
    assert {finding for finding in found if not finding.startswith(("differs", "ignored"))} == {"refused cluster far"}
    assert check("pulsar", server.web)[0] == 2
    code, output = check("pulsar", server.web.replace("//", f"//admin:{SECRET}@"))
    assert code == 2 and "must not contain a user or a password" in output


def test_what_a_source_does_not_show_is_a_finding_and_only_get_is_sent(tmp_path):
    shovel = {"component": "shovel", "name": "s", "value": {"src-uri": f"amqp://a:{SECRET}@b"}}
    pages = {
        "/api/definitions": {"queues": [], "parameters": [shovel]},
        "/api/overview": {"listeners": [{"protocol": "stream", "port": 5552}]},
        "/admin/v2/brokers/configuration/runtime": {"properties": f"{{tokenSecretKey={SECRET}}}"},
        "/admin/v2/tenants": ["t"],
        "/admin/v2/namespaces/t": ["t/hidden", "t/n"],
        "/admin/v2/namespaces/t/n": {},
        "/admin/v3/functions/t/n": ["f"],
        "/admin/v3/sources/t/n": [],
        "/admin/v3/sinks/t/n": [],
    }
    (tmp_path / "password").write_text(f"{SECRET}\r\n")
    with answering(pages) as (url, requests):
        found = findings(2, "rabbitmq", url, "--user", "me", "--password-file", tmp_path / "password")
        assert found == {"unchecked connections", "refused port 5552", "differs parameters 'shovel s'"}
        assert set(requests) == {("GET", "Basic bWU6Z2VoZWlt")}
        found = findings(2, "pulsar", url)
        assert found == {"unchecked clusters", "unchecked namespace t/hidden", "differs function t/n/f"}
        assert {method for method, _ in requests} == {"GET"}


def test_exactly_the_refused_definitions_fail_an_import(configured, tmp_path):
    server, file = configured(**amqp_support.listening()), tmp_path / "all.json"
    route = {"destination": "amq.topic", "destination_type": "exchange", "source": "amq.headers"}
    for section, item, is_refused in [
        ("vhosts", {"name": "__shop"}, True),
        ("vhosts", {"name": "my shop"}, False),
        ("vhosts", {"name": "shop"}, False),
        ("exchanges", {"name": "e", "type": "x-random"}, True),
        ("exchanges", {"name": "e", "type": "x-consistent-hash"}, False),
        ("queues", {"name": "__q"}, True),
        ("queues", {"name": "q", "arguments": {"x-max-age": "1D"}}, True),
        ("queues", {"name": "q", "arguments": {"x-unknown": 1}}, False),
        ("policies", {"name": "p", "pattern": "(?<=a+)", "definition": {}}, True),
        ("policies", {"name": "p", "pattern": "a", "definition": {"federation-upstream": "u"}}, False),
        ("bindings", route | {"source": "amq.rabbitmq.trace"}, True),
        ("bindings", route | {"arguments": {"x-match": "some"}}, True),
        ("bindings", route, False),
    ]:
        definitions = {section: [item | {"vhost": "/"}]}
        file.write_text(json.dumps(definitions), encoding="utf-16")
        assert check("rabbitmq", file)[0] == is_refused, item
        assert (server.call("POST", "/api/definitions", definitions)[0] >= 400) == is_refused, item
    file.write_text(f'{{"users": [{{"password": "{SECRET}"')
    assert check("rabbitmq", file)[0] == 2


def test_a_kafka_port_is_read_over_tls_with_each_kind_of_login(guarded, tmp_path):
    authority = Authority(tmp_path / "certificates")
    (certificate, key), trusted = authority.sign("server"), authority.certificate("authority")
    server = guarded(protocol="SASL_SSL", tlsCertificateFilePath=certificate, tlsKeyFilePath=key)
    server.announce("authentication failed|handshake")
    login = plain("admin") | {"security_protocol": "SASL_SSL", "ssl_ca_location": trusted}
    server.create_topic("t", config={"flush.ms": "1", "segment.ms": "60000"}, **login)
    admin, trust = server.admin(**login), {"ssl.truststore.location": trusted}
    scram = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096)
    result(admin.alter_user_scram_credentials([UserScramCredentialUpsertion("admin", scram, SECRET.encode())]))
    for credentials in ("PLAIN", "public", login["sasl_password"]), ("SCRAM-SHA-512", "admin", SECRET):
        options = client_properties(tmp_path, "SASL_SSL", *credentials, **trust)
        assert "ignored topic t" in findings(0, "kafka", server.bootstrap, *options)
    options = client_properties(tmp_path, "SASL_SSL", "SCRAM-SHA-512", "admin", f"not {SECRET}", **trust)
    for arguments, expected in (options, "SaslAuthenticationFailed"), ((), "security.protocol"):
        code, output = check("kafka", server.bootstrap, *arguments)
        assert code == 2 and expected in output, output


@pytest.mark.long
def test_the_findings_on_a_real_kafka_are_what_hulse_answers(guarded, tmp_path):
    users = f"username=admin password={SECRET} user_admin={SECRET} user_app={SECRET};"
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        # The broker reaches its controller without a login.
        "super.users": "User:admin;User:ANONYMOUS",
        "sasl.enabled.mechanisms": "PLAIN",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "listener.name.clients.plain.sasl.jaas.config": f"{kafka_clients.PLAIN_LOGIN} required {users}",
        "log.retention.hours": 720,
        "num.partitions": 6,
    }
    login = kafka_clients.SASL | {"sasl.username": "admin", "sasl.password": SECRET}
    with kafka_clients.apache_kafka(tmp_path, settings, **login) as address:
        admin = confluent_kafka.admin.AdminClient(client_options(address, **login))
        hulse = guarded().admin(**plain("admin"))
        for target, is_refused in (admin, False), (hulse, True):
            result(target.create_topics([NewTopic("orders", 1, config={"flush.ms": "1"})]))
            result(target.create_acls([acl("allow app describe topic orders")]))
            assert bool(error_code(target.create_topics([NewTopic("a-partition-1", 1)]))) == is_refused
            assert bool(error_code(target.create_acls([acl("allow ops alter broker kafka-cluster")]))) == is_refused
        options = client_properties(tmp_path, "SASL_PLAINTEXT", "PLAIN", "admin", SECRET)
        quota = ["--alter", "--add-config", "request_percentage=50,producer_byte_rate=9", "--user", "app"]
        tool = [*kafka_clients.java(), "kafka.admin.ConfigCommand", "--bootstrap-server", address, *options]
        kafka_clients.run(*tool, *quota)

        found = findings(1, "kafka", address, *options)
        refused = {finding.removeprefix("refused ") for finding in found if finding.startswith("refused")}
        assert refused == {"topic a-partition-1", "ACL of User:ops on kafka-cluster", "quota of user app"}
        assert {"ignored topic orders", "differs config num.partitions", "differs quota of user app"} <= found
        assert "it inherits retention.ms=2592000000" in check("kafka", address, *options)[1]
        assert set(admin.list_topics(timeout=60).topics) == {"orders", "a-partition-1"}

        options = client_properties(tmp_path, "SASL_PLAINTEXT", "PLAIN", "app", SECRET)
        unchecked = {"topic orders", "the configs of a broker", "ACLs", "quotas"}
        assert findings(2, "kafka", address, *options) == {f"unchecked {name}" for name in unchecked}
