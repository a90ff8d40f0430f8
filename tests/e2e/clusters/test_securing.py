"""A running cluster of the previous release is upgraded and secured, as docs/security/ports.md describes."""

import contextlib
import shutil
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor

import pulsar
import pytest
import releases
from certificates import Authority
from hulse import BINARY, OUTAGE_SECONDS, until
from nodes import AFTER_A_FAULT, running_nodes
from test_authentication import SECRET, token
from test_identity import admits_strangers

pytestmark = pytest.mark.long

OPTIONS = {"operation_timeout_seconds": OUTAGE_SECONDS, "logger": pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)}


@contextlib.contextmanager
def publishing(client, confirmed):
    """Publishes the next numbers beside the block. No publish may fail."""
    producer, done = client.create_producer("t", send_timeout_millis=0, batching_enabled=False), threading.Event()

    def publish():
        while not done.wait(0.02):
            producer.send(b"%d" % len(confirmed))
            confirmed.append(len(confirmed))

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(publish)
        try:
            yield
        except BaseException:
            client.close()
            raise
        finally:
            done.set()
        running.result()


def security_directory(folder, nodes):
    authority = Authority(folder)
    certificate, key = authority.sign("node", ",".join(f"IP:{node.host.address}" for node in nodes))
    for name, source in {"cert.pem": certificate, "key.pem": key, "ca.pem": authority.certificate("authority")}.items():
        shutil.copy(source, folder / name)
    (folder / "secret.key").write_bytes(SECRET)
    return folder


def test_nothing_is_lost_and_no_publish_fails(tmp_path):
    def goes_on():
        count = len(confirmed)
        until(lambda: len(confirmed) > count + 10, 120, "further messages")

    def roll(change):
        for node in nodes.all:
            node.stop()
            change(node)
            node.start()
            nodes.run("status", "--wait", *(f"--set={key}={value}" for key, value in tools.items()))
            goes_on()

    def step(name):
        def change(node):
            node.settings |= {"securityDirectory": keys, "securityRollout": name}
            if not name:
                del node.settings["brokerServicePort"], node.settings["webServicePort"]
                node.web, node.tls = f"https://{node.host.address}:8443", ssl.create_default_context(cafile=trusted)
                node.headers = {"Authorization": f"Bearer {token('admin')}"}

        tools.update(securityDirectory=keys, securityRollout=name)
        roll(change)

    with running_nodes(tmp_path) as nodes:
        confirmed, tools = [], {}
        for _ in range(3):
            nodes.add(transactionCoordinatorEnabled=False).binary = releases.program()
        for node in nodes.all:
            node.start()
        nodes.announce(AFTER_A_FAULT)
        first, keys = nodes.all[0], security_directory(tmp_path / "keys", nodes.all)
        trusted = str(keys / "ca.pem")

        plaintext = "pulsar://" + ",".join(f"{node.host.address}:{node.port}" for node in nodes.all)
        with contextlib.closing(pulsar.Client(plaintext, **OPTIONS)) as client:
            client.subscribe("t", "s").close()
            with publishing(client, confirmed):
                roll(lambda node: setattr(node, "binary", BINARY))
                step("listen")

        url = "pulsar+ssl://" + ",".join(f"{node.host.address}:6651" for node in nodes.all)
        login = pulsar.AuthenticationToken(token("app"))
        with contextlib.closing(pulsar.Client(url, login, tls_trust_certs_file_path=trusted, **OPTIONS)) as client:
            with publishing(client, confirmed):
                step("connect")
                grant = "/admin/v2/namespaces/public/default/permissions/app"
                assert first.call("POST", grant, ["produce", "consume"])[0] == 204
                step("")
                first.headers, credentials = {}, first.headers
                assert first.call("GET", "/metrics/")[0] == 200, "nothing is refused before the upgrade is finalized"
                first.headers = credentials
                assert first.call("POST", "/admin/v2/hulse/cluster-version")[0] < 300
                for node in nodes.all:
                    until(lambda node=node: "demands the cluster's key from now on" in node.log_text(), 120)
                    assert not admits_strangers(node, trusted)
                # Each bookie ends the earlier connections within five seconds.
                count = len(confirmed)
                until(lambda: len(confirmed) > count + 300, 120, "further messages")
                first.headers = {}
                assert first.call("GET", "/metrics/")[0] == 401

            consumer, received = client.subscribe("t", "s"), set()
            while len(received) < len(confirmed):
                received.add(int(consumer.receive(120_000).data()))
            assert received == set(confirmed)
