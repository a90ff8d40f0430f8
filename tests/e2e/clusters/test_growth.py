"""A standalone server becomes the first node of a cluster. `HULSE_OLD_BIN` may name a release that runs that server."""

import contextlib
import json
import os
import pathlib
import select
import shutil
import socket
import subprocess
import tarfile

import cluster
import confluent_kafka
import protocol_load
import pulsar
import pytest
import runtimes_support
from harness import E2E
from hulse import BINARY, Server, until
from kafka_support import SECONDS, client_options
from nodes import AFTER_A_FAULT, refusal, running_nodes
from pulsar_support import connected

pytestmark = pytest.mark.long

OLD_BINARY = os.environ.get("HULSE_OLD_BIN", BINARY)
SMALL_LEDGERS = {"managedLedgerMaxEntriesPerLedger": 50, "managedLedgerMinLedgerRolloverTimeMinutes": 0}
# Without its last number, a new producer would get the name of an earlier one, and its messages would be dropped.
SETTINGS = {"brokerDeduplicationEnabled": True, "offsetsTopicNumPartitions": 2} | SMALL_LEDGERS


@contextlib.contextmanager
def standalone(node):
    """Runs a standalone server with the directory and the address of a node, and kills it."""
    address = node.host.address
    settings = {"bindAddress": address, "advertisedAddress": address} | SETTINGS | protocol_load.listeners(address)
    server = Server(node.folder, settings=settings, host=node.host, binary=OLD_BINARY)
    try:
        yield server.start()
    finally:
        server.kill9()


def publish_to_kept(server, count):
    """Returns the ids of the messages."""
    with connected(server) as client:
        client.subscribe("kept", "all").close()
        producer = client.create_producer("kept")
        return [position(producer.send(b"m", sequence_id=number)) for number in range(count)]


def position(message_id):
    return message_id.ledger_id(), message_id.entry_id()


def receive(server, subscription, count, acknowledged=()):
    with connected(server) as client:
        consumer = client.subscribe("kept", subscription, initial_position=pulsar.InitialPosition.Earliest)
        messages = [consumer.receive(120_000) for _ in range(count)]
        for index in acknowledged:
            consumer.acknowledge(messages[index])
        consumer.close()
        return [position(message.message_id()) for message in messages]


def group(address):
    return contextlib.closing(confluent_kafka.Consumer(client_options(address, group_id="g")))


def destroy(nodes, node):
    nodes.announce(AFTER_A_FAULT)
    node.kill9()
    shutil.rmtree(node.folder)


@pytest.mark.parametrize("store", [cluster.etcd, cluster.zookeeper])
def test_a_standalone_grows_to_three_nodes_and_loses_its_disk(tmp_path, store):
    with running_nodes(tmp_path, store) as nodes, contextlib.ExitStack() as cleanup:
        first, second, third = (nodes.add("--kafka", "--mqtt", "--amqp", **SETTINGS) for _ in range(3))
        grow, addresses = ("grow", "--data-dir", first.folder), [node.host.address for node in nodes.all]
        kinds = [protocol_load.Kafka, protocol_load.Mqtt, protocol_load.Amqp]
        streams = [kind(kind.__name__, addresses) for kind in kinds]
        with standalone(first) as server:
            ids = publish_to_kept(server, 200)
            receive(server, "odd", 200, acknowledged=range(0, 200, 2))
            with group(addresses[0]) as member:
                member.commit(offsets=[confluent_kafka.TopicPartition("kept", 0, 7)], asynchronous=False)
            cleanup.enter_context(protocol_load.judged(streams))
            assert "in use" in refusal(nodes.command(*grow))
            server.stop()
        assert "hulse node grow" in refusal(first.command())
        nodes.run(*grow)
        ports = ["--set=brokerServicePort=0", "--set=webServicePort=0", f"--set=bindAddress={addresses[0]}"]
        assert "belongs to a node" in refusal([BINARY, "standalone", "--data-dir", first.folder, *ports])

        first.start()
        assert first.get("/admin/v2/clusters/standalone")["brokerServiceUrl"] == first.url
        with group(addresses[0]) as member:
            assert member.committed([confluent_kafka.TopicPartition("kept", 0)], SECONDS)[0].offset == 7
        ids += publish_to_kept(first, 10)
        assert ids == sorted(set(ids))
        protocol_load.wait_for_traffic(streams)
        assert first.metric("hulse_ledgers_awaiting_replicas") >= 4
        assert "belongs to a node" in refusal(nodes.command(*grow))

        second.start()
        third.start()
        assert "3 of 3 nodes are up; 0 of" in nodes.run("status", "--wait")
        streams[0].discover_brokers()
        protocol_load.wait_for_traffic(streams)
        destroy(nodes, first)
        assert receive(second, "all", 210) == ids
        assert receive(third, "odd", 110) == ids[1:200:2] + ids[200:]


def test_a_function_of_an_earlier_release_goes_on_with_its_state(tmp_path):
    with running_nodes(tmp_path) as nodes:
        first, second, third = (nodes.add(**runtimes_support.SETTINGS) for _ in range(3))
        with tarfile.open(E2E / "golden/functions-1.tar.gz") as archive:
            archive.extractall(first.folder)
        nodes.run("grow", "--data-dir", first.folder)
        second.start(wait=False)
        until(lambda: "waiting until" in second.log_text())
        first.start()
        third.start()
        nodes.run("status", "--wait")
        first.stop()
        destroy(nodes, first)
        with connected(third) as client:
            results = client.subscribe("golden-out", "fresh", initial_position=pulsar.InitialPosition.Earliest)
            client.create_producer("golden-in").send(b"third")
            until(lambda: results.receive(120_000).data() == b"third 3", what="the third result")


@pytest.mark.parametrize("stage", ["moving", "node"])
def test_golden_directories_open_with_their_store(tmp_path, monkeypatch, stage):
    """`moving` is what `grow` has left. `node` is a lone node, whose cookie has a relative path and no address."""
    with tarfile.open(E2E / "golden/nodes-1.tar.gz") as archive:
        archive.extractall(tmp_path)
    monkeypatch.chdir(tmp_path / stage)
    with running_nodes(tmp_path / stage) as nodes:
        nodes.fill_etcd()
        cookie = {"bookieId": "golden", "journalDirectory": "node0", "ledgerDirectories": "node0"}
        (first,) = nodes.start(1, **(cookie if stage == "node" else {}))
        second, _ = nodes.start(2)
        assert "3 of 3 nodes are up; 0 of" in nodes.run("status", "--wait")
        destroy(nodes, first)
        assert second.get("/admin/v2/brokers/configuration/runtime")["clusterName"] == "golden"
        assert receive(second, "all", 3) == list(map(tuple, json.loads(pathlib.Path("ids.json").read_text())))


def kill_at(command, store, text):
    """Runs a command through a relay to etcd, and kills it once its requests have had the words of `text` in order."""
    awaited = text.encode().split()
    with contextlib.ExitStack() as cleanup:
        listener, peers = cleanup.enter_context(socket.create_server(("127.0.0.1", 0))), {}
        url = f"etcd:http://127.0.0.1:{listener.getsockname()[1]}"
        process = cleanup.enter_context(subprocess.Popen([*command, f"--set=metadataStoreUrl={url}"]))
        cleanup.callback(process.kill)

        def relay():
            assert process.poll() is None, text
            for one in select.select([listener, *peers], [], [], 0.1)[0]:
                if one is listener:
                    pair = listener.accept()[0], socket.create_connection(("127.0.0.1", store.port))
                    near, far = map(cleanup.enter_context, pair)
                    peers.update({near: far, far: near})
                else:
                    peers[one].sendall(data := one.recv(1 << 16))
                    if one.getpeername()[1] != store.port and awaited and awaited[0] in data:
                        awaited.pop(0)
            return not awaited

        until(relay, 120, text)


def stored(nodes, key):
    command = ["etcdctl", f"--endpoints=127.0.0.1:{nodes.server.port}", "get", "--print-value-only", key]
    return subprocess.check_output([*command, "--command-timeout=60s"], text=True).strip()


def test_an_interrupted_growth_leaves_a_standalone_or_a_step_to_repeat(tmp_path):
    with running_nodes(tmp_path) as nodes:
        node, ids = nodes.add(**SETTINGS), []
        grow = ("grow", "--data-dir", node.folder)
        for text in ["/kept/all", "/admin/clusters/standalone", "/clusters/standalone /idgen", "INSTANCEID"]:
            with standalone(node) as server:
                ids += publish_to_kept(server, 3)
            kill_at(nodes.command(*grow), nodes.server, text)
            assert "hulse node grow" in refusal(node.command())
        nodes.run(*grow)
        assert pathlib.Path(node.folder, "FORMAT").read_text() == "hulse data folder 2\n"
        assert stored(nodes, "/hulse/nodes-1/cluster") == "standalone"
        assert stored(nodes, "/hulse-moving-1") == pathlib.Path(node.folder, "MOVING-1").read_text()
        assert stored(nodes, "/hulse-moving-1").split()[0] == stored(nodes, "/ledgers/INSTANCEID")
        # A repetition that is interrupted has destroyed the first copy.
        kill_at(nodes.command(*grow), nodes.server, "/kept/all")
        assert "run `hulse node grow` again" in refusal(node.command())
        nodes.run(*grow)

        for text in ["hulse.replicas-1", "brokerServiceUrl", "/cookies/"]:
            kill_at(node.command(), nodes.server, text)
        assert f"as the node {node.id}" in refusal(node.command(bookieId="other"))
        kill_at(node.command(), nodes.server, "/marks/")
        ids += publish_to_kept(node.start(), 3)
        assert receive(node, "all", len(ids)) == ids == sorted(set(ids))

        stranger = nodes.add()
        with standalone(stranger):
            pass
        assert "not empty" in refusal(nodes.command("grow", "--data-dir", stranger.folder))
