"""Stored users, their rotation, and the revocation of passwords, tokens and keys, with the clients of each protocol."""

import base64
import concurrent.futures
import contextlib
import copy
import functools
import json
import os
import shutil
import time

import confluent_kafka
import paho.mqtt.client as paho
import pika
import pulsar
import pytest
import releases
from confluent_kafka.admin import AdminClient, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion
from hulse import ANSWER_SECONDS, BINARY, until
from kafka_support import produce, result
from logins import Login
from nodes import AFTER_A_FAULT
from protocol_load import wait_for_traffic
from proxies import Proxy
from reference import ADMIN, APP, OWNER, output, running_reference, secured_standalone
from test_authentication import CLASSES, SECRET, token
from test_golden_directories import unpack
from websocket import WebSocket

USERS = "/admin/v2/users"


def basic(name, password):
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


def acting(server, credentials):
    other = copy.copy(server)
    other.headers = {"Authorization": credentials}
    return other


def admits(server, credentials):
    return acting(server, credentials).call("GET", "/admin/v2/clusters")[0] == 200


def scram(reference, name, password, **options):
    login = {"sasl_mechanism": "SCRAM-SHA-256", "sasl_username": name, "sasl_password": password}
    return reference.login().kafka_options(reference.addresses, **login, **options)


def set_by_kafka(reference, role, name, password):
    admin = AdminClient(reference.login(role).kafka_options(reference.addresses))
    info = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096)
    result(admin.alter_user_scram_credentials([UserScramCredentialUpsertion(name, info, password.encode())]))


class Application(contextlib.ExitStack):
    """Has a connection in each protocol. Each of `senders` raises an error unless its message is confirmed."""

    def __init__(self, reference, name, password, proxy=None):
        super().__init__()
        server, login = reference.all[-1], Login(f"basic:{name}:{password}", reference.keys.trusted)
        address = server.host.address
        self.senders = {}
        options = {"tls_trust_certs_file_path": login.trusted}
        options["logger"] = pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull)
        for url in [server.url, *([proxy.url] if proxy else [])]:
            client = pulsar.Client(url, pulsar.AuthenticationBasic(name, password), **options)
            self.callback(client.shutdown)
            self.senders[url] = functools.partial(self.send_pulsar, client.create_producer("t"))
        self.kafka_errors = []
        self.kafka = confluent_kafka.Producer(scram(reference, name, password, error_cb=self.kafka_errors.append))
        self.callback(self.kafka.purge)
        self.mqtt = login.mqtt(address, os.urandom(4).hex())
        self.callback(self.mqtt.disconnect)
        channel = login.amqp(address).channel()
        channel.confirm_delivery()
        channel.queue_declare("t", durable=True)
        self.rocketmq = login.rocketmq(address)
        path, headers = "/ws/v2/producer/persistent/public/default/t", [f"Authorization: {basic(name, password)}"]
        self.socket = WebSocket(server, path, headers=headers, tls=login.tls())
        self.senders |= {"Kafka": self.send_kafka, "MQTT": self.send_mqtt, "WebSocket": self.send_websocket}
        self.senders |= {"AMQP": lambda: channel.basic_publish("", "t", b"x"), "RocketMQ": self.send_rocketmq}

    def send_pulsar(self, producer):
        results = []
        producer.send_async(b"x", lambda outcome, _: results.append(outcome))
        until(lambda: results or not producer.is_connected())
        assert results == [pulsar.Result.Ok]

    def send_kafka(self):
        results = []
        self.kafka.produce("t", b"x", on_delivery=lambda error, _: results.append(error))
        until(lambda: self.kafka.poll(0.01) >= 0 and (results or "invalid credentials" in str(self.kafka_errors)))
        assert results == [None]

    def send_mqtt(self):
        sent = self.mqtt.publish("t", "x", qos=1)
        while not sent.is_published():
            assert self.mqtt.loop() == paho.MQTT_ERR_SUCCESS

    def send_rocketmq(self):
        assert self.rocketmq.send("t", b"x").code == 0

    def send_websocket(self):
        self.socket.send({"payload": "eA=="})
        assert self.socket.receive()["result"] == "ok"

    def send(self):
        for sender in self.senders.values():
            sender()

    def expect_closed(self):
        for name, sender in self.senders.items():
            # Python leaves a failed write in OpenSSL's errors of the thread, and reports it again for another socket.
            with concurrent.futures.ThreadPoolExecutor(1) as thread:
                assert thread.submit(sender).exception(), f"{name} has accepted a message"


@contextlib.contextmanager
def nodes_with_one_key(folder, signing_keys=None):
    """The reference deployment, with `securityDirectory` in place of its keys and of the nodes' token."""
    with running_reference(folder, start=False) as reference:
        keys, secrets = reference.keys, folder / "secrets"
        secrets.mkdir()
        for name, key in (signing_keys or {"secret.key": SECRET}).items():
            (secrets / name).write_bytes(key)
        for name, file in {"cert.pem": keys.certificate, "key.pem": keys.key, "ca.pem": keys.trusted}.items():
            shutil.copy(file, secrets / name)
        for node in reference.all:
            for key in keys.for_clients(node) | keys.for_brokers() | keys.for_bookies():
                if not key.endswith(("Listeners", "Address", "PortTls")):
                    del node.settings[key]
            node.settings["securityDirectory"] = secrets
        reference.open()
        yield reference, secrets


@pytest.mark.long
def test_a_password_is_rotated_and_revoked_on_three_nodes_and_a_proxy(tmp_path):
    with nodes_with_one_key(tmp_path) as (reference, secrets):
        old = reference.admin("users", "create", "public-joe", "--namespace", "public/default", role=OWNER).strip()
        until(lambda: all(admits(node, basic("public-joe", old)) for node in reference.all))
        proxy = Proxy(tmp_path / "proxy", settings=reference.server.settings | {"securityDirectory": secrets})
        proxy.settings |= {"servicePortTls": 0, "webServicePortTls": 0}
        with proxy.running(), Application(reference, "public-joe", old, proxy) as before:
            output([BINARY, "admin", "--admin-url", proxy.web, "brokers", "ping"])
            before.send()
            new = reference.admin("users", "add-password", "public-joe", role=OWNER).strip()
            until(lambda: before.send() or all(admits(node, basic("public-joe", new)) for node in reference.all))
            with Application(reference, "public-joe", new, proxy) as after:
                after.send()
                before.send()
                reference.admin("users", "remove-password", "public-joe", "1", role=OWNER)
                promised = time.monotonic() + 5
                until(lambda: after.send() or time.monotonic() > promised)
                before.expect_closed()
                after.send()

        reference.admin("revocations", "revoke-token", "--file", write(tmp_path / "leaked", token(APP)))
        until(lambda: not any(admits(node, f"Bearer {token(APP)}") for node in reference.all))
        given = write(tmp_path / "given", "chosen by a person\n")
        assert reference.admin("users", "create", "ann", "-n", "public/default", "--password-file", given) == ""
        assert not admits(reference.all[0], basic("public-joe", "a typing error"))
        until(lambda: "users/ann" in reference.admin("audit", "changes"))
        texts = [output(reference.tool("bug-report", "-")), reference.admin("users", "list")]
        texts += [reference.admin("audit", trail, "--limit", "1000") for trail in ("changes", "access")]
        texts += [server.log_text() for server in [*reference.all, proxy]]
        for secret in (old, new, "chosen by a person", "a typing error", token(APP).split(".")[2], "storedKey"):
            assert not any(secret in text for text in texts), secret

        # A node opens no virtual host without the store.
        for address in reference.addresses:
            reference.login(OWNER).amqp(address).close()
        # No node has checked this password before.
        until(lambda: all("ann" in node.get(USERS, raw=True) for node in reference.all))
        reference.announce(AFTER_A_FAULT)
        reference.server.process.kill()
        reference.server.process.wait()
        produce(confluent_kafka.Producer(scram(reference, "ann", "chosen by a person")), "t", [b"x"])
        for address in reference.addresses:
            Login("basic:ann:chosen by a person", reference.keys.trusted).amqp(address).close()
            with pytest.raises(pika.exceptions.ProbableAuthenticationError):
                Login(f"basic:public-joe:{old}", reference.keys.trusted).amqp(address)


@pytest.mark.long
def test_rotating_the_key_of_three_nodes_fails_no_send(tmp_path):
    # The clients have tokens of the next key from the start, and the nodes sign theirs with the old one.
    with nodes_with_one_key(tmp_path, {"secret.key": SECRET[::-1], "next.key": SECRET}) as (reference, secrets):
        old = "Bearer " + output([BINARY, "tokens", "create", "-sk", str(secrets / "secret.key"), "-s", APP]).strip()
        reference.admin("brokers", "update-dynamic-config", "--config", "superUserRoles", "--value", f"{ADMIN},ops")
        with reference.load() as streams:
            errors = [stream.errors.copy() for stream in streams]
            shutil.copy(secrets / "secret.key", secrets / "previous.key")
            (secrets / "next.key").rename(secrets / "secret.key")
            until(lambda: all("reloaded changed token key files" in node.log_text() for node in reference.all))
            wait_for_traffic(streams)
            assert all(admits(node, old) for node in reference.all)
            (secrets / "previous.key").unlink()
            promised = time.monotonic() + 5
            until(lambda: time.monotonic() > promised)
            assert not any(admits(node, old) for node in reference.all)
            wait_for_traffic(streams)
            assert [stream.errors for stream in streams] == errors
        # A node asks the owners of the other partitions with its own token.
        reference.admin("topics", "create-partitioned-topic", "parts", "--partitions", "12")
        reference.admin("topics", "create-subscription", "parts", "--subscription", "s")


@pytest.mark.long
def test_a_proxy_that_authenticates_closes_the_connections_of_a_deleted_user(tmp_path):
    with running_reference(tmp_path, proxyRoles=APP) as reference:
        password = reference.request("PUT", f"{USERS}/joe?namespace=public/default")
        settings = {key: value for key, value in reference.all[0].settings.items() if key.startswith(("authe", "tok"))}
        settings |= {"tlsEnabledWithBroker": "true", "brokerClientTrustCertsFilePath": reference.keys.trusted}
        settings |= {"brokerClientAuthenticationPlugin": "token", "brokerClientAuthenticationParameters": token(APP)}
        with Proxy(tmp_path / "proxy", settings=settings | reference.server.settings).running() as proxy:
            client = pulsar.Client(proxy.url, pulsar.AuthenticationBasic("joe", password))
            producer = client.create_producer("t")
            producer.send(b"x")
            reference.admin("users", "delete", "joe")
            until(lambda: not producer.is_connected())
            assert "the client's credentials have been revoked" in proxy.log_text()
            client.shutdown()


def write(file, content):
    file.with_suffix(".new").write_bytes(content if isinstance(content, bytes) else content.encode())
    return str(file.with_suffix(".new").rename(file))


def test_a_tenants_administrator_gets_no_rights_through_a_user(tmp_path):
    settings = {"authenticationProviders": f"{CLASSES}Token,{CLASSES}Basic", "proxyRoles": "bank-gate"}
    with secured_standalone(tmp_path, basicAuthConf="data:,bank-filed:abNANd1rDfiNc", **settings) as reference:
        (server,) = reference.all
        reference.admin("tenants", "create", "bank", "--admin-roles", "banker")
        banker, owner = (acting(server, f"Bearer {token(role)}") for role in ("banker", OWNER))
        reference.admin("tenants", "create", "bank-eu", "--admin-roles", "bank-boss")
        # The last three have no rights yet, but could get some that are meant for somebody else.
        for name in (ADMIN, OWNER, APP, "bank-gate", "bank-filed", "bank-boss", "ops", "banks", "bank-eu-app"):
            assert banker.call("PUT", f"{USERS}/{name}?tenant=bank")[0] == 401, name
        for query in ("", "?tenant=public", "?tenant=bank&namespace=public/default"):
            assert banker.call("PUT", f"{USERS}/bank-joe{query}")[0] == 401, query
        assert banker.call("PUT", f"{USERS}/bank-joe?namespace=bank/missing")[0] == 404
        teller = basic("bank-joe", json.loads(banker.call("PUT", f"{USERS}/bank-joe?tenant=bank")[1]))
        assert admits(server, teller) and admits(server, basic("bank-filed", "secret"))

        assert banker.call("PUT", f"{USERS}/bank-us-admin?tenant=bank")[0] == 200
        status, text = server.call("PUT", "/admin/v2/tenants/bank-us", server.get("/admin/v2/tenants/bank"))
        assert status == 409 and "bank-us-admin" in text

        reference.request("PUT", f"{USERS}/public-taken?tenant=bank")
        assert owner.call("PUT", f"{USERS}/public-taken?tenant=public")[0] == 409
        for request in ("GET ", "GET ?tenant=bank", "DELETE /bank-joe", "POST /bank-joe/passwords", "GET /nobody"):
            method, path = request.split(" ")
            assert owner.call(method, USERS + path)[0] == 401, request
        assert "--tenant" in owner.call("GET", USERS)[1]
        denied = "CLUSTER_AUTHORIZATION_FAILED"
        for name, code in (("bank-joe", "UNACCEPTABLE_CREDENTIAL"), (ADMIN, denied), ("ops", denied)):
            with pytest.raises(confluent_kafka.KafkaException, match=code):
                set_by_kafka(reference, OWNER, name, "pencil")
        set_by_kafka(reference, OWNER, "public-own", "pencil")
        assert [user["name"] for user in owner.get(f"{USERS}?tenant=public")] == ["public-own"]

        # The user is the tenant's to manage, unless the operator gives its role a meaning.
        reference.admin("brokers", "update-dynamic-config", "--config", "readOnlyRoles", "--value", "bank-us-admin")
        until(lambda: acting(server, f"Bearer {token('bank-us-admin')}").call("GET", "/admin/v2/tenants")[0] == 200)
        assert banker.call("POST", f"{USERS}/bank-us-admin/passwords")[0] == 401
        reference.admin("tenants", "delete", "bank")
        assert not admits(server, teller) and admits(server, basic("public-own", "pencil"))


def test_connections_end_with_their_key_their_line_or_their_roles_tokens(tmp_path):
    key, users = tmp_path / "next.key", tmp_path / "users"
    settings = {"authenticationProviders": f"{CLASSES}Token,{CLASSES}Basic", "tokenOtherKeyFiles": key}
    with secured_standalone(tmp_path, basicAuthConf=write(users, f"{APP}:abNANd1rDfiNc"), **settings) as reference:
        (server,) = reference.all
        create = [BINARY, "tokens", "create", "-sk", write(key, SECRET[::-1]), "-s", APP, "--issued-at"]

        def connect(secret):
            return Login(secret, reference.keys.trusted).amqp(server.host.address)

        def expect_closed(connection):
            with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="revoked"):
                connection.sleep(ANSWER_SECONDS)

        earlier = output(create).strip()
        until(lambda: admits(server, f"Bearer {earlier}"))
        of_earlier, of_password = connect(earlier), connect(f"basic:{APP}:secret")
        reference.admin("revocations", "revoke-role", APP)
        of_later = connect(output(create).strip())
        expect_closed(of_earlier)
        of_later.channel()
        key.unlink()
        expect_closed(of_later)
        of_password.channel()
        write(users, "other:abNANd1rDfiNc")
        expect_closed(of_password)


@pytest.mark.long
def test_scram_users_survive_an_upgrade_and_a_rollback(tmp_path):
    previous = releases.program()
    # Its cluster version allows only the SCRAM credentials of superusers.
    unpack("release-0.6.0", tmp_path / "data")
    with secured_standalone(tmp_path, binary=previous, data_dir=tmp_path / "data") as reference:
        (server,) = reference.all
        set_by_kafka(reference, ADMIN, APP, "before")
        reference.restart(server, BINARY)
        with Application(reference, APP, "before") as application:
            application.send()
        for path in (f"{USERS}/{APP}/passwords", f"/admin/v2/revocations/{APP}"):
            status, text = server.call("POST", path)
            assert status == 412 and "cluster-version finalize" in text
        set_by_kafka(reference, ADMIN, APP, "during")
        reference.restart(server, previous)
        produce(confluent_kafka.Producer(scram(reference, APP, "during")), "t", [b"x"])
