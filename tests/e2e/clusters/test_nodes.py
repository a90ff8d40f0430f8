"""`hulse node`: forming a cluster, the local replica, failures under load, and the removal of a node."""

import contextlib
import ctypes
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import cluster
import protocol_load
import pulsar
import pytest
from conditions import curing
from harness import threads_named
from hulse import BINARY, until
from nodes import AFTER_A_FAULT, refusal, running_nodes
from proxies import Proxy
from pulsar_support import connected

FEW_PARTITIONS = {"mqttSessionLogPartitions": 2, "offsetsTopicNumPartitions": 2, "transactionCoordinatorEnabled": False}
# Without the end of a backoff at the return of a node, this one would outlast the tests.
QUICK = {"openLedgerRereplicationGracePeriod": 1000, "rwRereplicateBackoffMs": 300_000}


def shell(nodes, *words):
    command = [BINARY, "shell", "--set", f"metadataStoreUrl={nodes.server.store}", *words]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout


def write(node, topic):
    """Leaves a backlog of five messages, and returns the id of its ledger."""
    with connected(node) as client:
        client.subscribe(topic, "s").close()
        producer = client.create_producer(topic, send_timeout_millis=120_000)
        return [producer.send(b"%d" % number) for number in range(5)][-1].ledger_id()


def check_backlog(node, topic):
    with connected(node) as client:
        reader = client.create_reader(topic, pulsar.MessageId.earliest)
        assert [int(reader.read_next(120_000).data()) for _ in range(5)] == list(range(5))


def quorums(nodes, ledger):
    return "/".join(re.findall(r"(?:ensemble|Quorum)Size=(\d)", shell(nodes, "ledgermetadata", "-l", str(ledger))))


def holders(nodes, ledger):
    text = shell(nodes, "ledgermetadata", "-l", str(ledger))
    return [node for node in nodes.all if node.id in text]


def owner(nodes, asked, topic):
    url = asked.get(f"/lookup/v2/topic/persistent/public/default/{topic}")["brokerUrl"]
    return next(node for node in nodes.all if node.url == url)


def unload(node, topic):
    subprocess.run([BINARY, "admin", "--admin-url", node.web, "topics", "unload", topic], check=True, timeout=120)


@pytest.mark.long
def test_three_nodes_form_a_cluster_and_go_on_without_one(tmp_path):
    with running_nodes(tmp_path, cluster.zookeeper) as nodes:
        first, second, third = (nodes.add().start(wait=False) for _ in range(3))
        # A health check of a node that is still alone writes a ledger, which is fenced when the second node joins.
        until(lambda: all("messaging service is ready" in node.log_text() for node in nodes.all), 120, "the nodes")
        until(lambda: all(node.healthy() for node in nodes.all), 120, "the health checks")
        assert len(first.get("/admin/v2/brokers/hulse")) == 3
        assert "3 of 3 nodes are up; 0 of" in nodes.run("status", "--wait")
        assert quorums(nodes, write(first, "whole")) == "3/3/2"
        assert [line for node in nodes.all for line in node.unannounced()] == []

        nodes.announce(AFTER_A_FAULT)
        third.stop()
        narrow = write(first, "narrow")
        assert quorums(nodes, narrow) == "2/2/2"
        unload(first, "narrow")
        # One node confirms nothing alone, also after a restart.
        second.stop()
        # After a crash, the health check would fail earlier, because its open ledger could not be recovered.
        first.stop()
        first.start(wait=False)
        until(lambda: first.log_text().count("messaging service is ready") == 2, 120)
        status, reason = first.call("GET", "/admin/v2/brokers/health")
        assert status >= 500 and "bookies are needed" in reason, reason

        second.start()
        third.start()
        until(lambda: quorums(nodes, narrow) == "3/3/2", 120)
        check_backlog(third, "narrow")
        check_backlog(third, "whole")


def test_a_node_refuses_a_start_that_could_lose_data(tmp_path):
    with running_nodes(tmp_path) as nodes:
        (node,) = nodes.start(1, clusterName="mine")
        assert quorums(nodes, write(node, "t")) == "1/1/1"
        assert "nothing is replicated" in node.log_text()
        other = nodes.add()
        assert "is named `mine`" in refusal(other.command(clusterName="other"))
        assert "cannot listen" in refusal(other.command(bindAddress=node.host.address, webServicePort=node.web_port))
        assert "at least 128MB" in refusal([*other.command(), "--memory-limit=64MB"])
        # A second member would have raised the ack quorum.
        assert "1 of 1 nodes" in nodes.run("status")
        assert "at least two other nodes" in refusal(nodes.command("remove", node.id))
        assert "has no node" in refusal(nodes.command("remove", other.id))
        node.stop()
        with running_nodes(tmp_path / "elsewhere") as empty:
            assert "store is empty" in refusal(node.command(metadataStoreUrl=empty.server.store))
            assert "holds no cluster" in refusal(empty.command("status"))


def test_a_node_starts_beside_one_with_the_same_port_on_the_machines_own_address(tmp_path):
    with running_nodes(tmp_path) as nodes:
        node = nodes.add(**FEW_PARTITIONS)
        other = f"{socket.gethostbyname(socket.gethostname())}:{node.settings['bookiePort']}"
        cluster.initialize(nodes.server.store)
        cookie = f'4\nbookieHost: "{other}"\njournalDir: "/other"\nledgerDirs: "1\\t/other"\n'
        nodes.etcd("put", key=f"/ledgers/cookies/{other}".encode(), value=cookie.encode())
        node.settings["clusterName"] = "test"
        node.start(wait=False).announce(AFTER_A_FAULT)
        until(lambda: "cookies checked" in node.log_text() or node.process.poll() is not None, 120)
        assert "cookies checked" in node.log_text()


@pytest.mark.long
def test_nothing_is_copied_for_a_node_that_restarts(tmp_path):
    with running_nodes(tmp_path) as nodes:
        first, *_ = nodes.start(4, **FEW_PARTITIONS)
        nodes.run("status", "--wait")
        ledger = write(first, "t")
        unload(first, "t")
        before = holders(nodes, ledger)
        nodes.announce(AFTER_A_FAULT)
        before[0].stop()
        # This is the outage, not a wait.
        time.sleep(15)
        before[0].start()
        assert "4 of 4 nodes are up; 0 of" in nodes.run("status", "--wait")
        assert holders(nodes, ledger) == before
        assert not any("marked as under-replicated" in node.log_text() for node in nodes.all)
        check_backlog(before[0], "t")


@pytest.mark.long
def test_a_ledger_that_a_restore_recovers_still_gains_its_replicas(tmp_path):
    with running_nodes(tmp_path) as nodes:

        def metadata(*words):
            command = [BINARY, "metadata", *words, f"--metadata-store={nodes.server.store}", tmp_path / "backup"]
            subprocess.run(command, check=True, timeout=120)

        (first,) = nodes.start(1, **FEW_PARTITIONS)
        metadata("backup")
        ledger = write(first, "t")
        first.kill9()
        nodes.server.stop()
        shutil.rmtree(nodes.server.folder)
        nodes.server.start()
        with first.without_metadata():
            metadata("restore", "--yes")
        first.start()
        second, _ = nodes.start(2, **FEW_PARTITIONS)
        nodes.announce(AFTER_A_FAULT)
        nodes.run("status", "--wait")
        assert quorums(nodes, ledger) == "3/3/2"
        first.kill9()
        check_backlog(second, "t")


@pytest.mark.long
def test_topics_are_served_where_their_data_is(tmp_path):
    two = {"managedLedgerDefaultEnsembleSize": 2, "managedLedgerDefaultWriteQuorum": 2}
    with running_nodes(tmp_path) as nodes:
        first, *_ = nodes.start(4, **two, **FEW_PARTITIONS, lostBookieRecoveryDelay=600)
        nodes.run("status", "--wait")
        homes = {topic: holders(nodes, write(first, topic)) for topic in "abcd"}
        assert all(owner(nodes, first, topic) in home for topic, home in homes.items())
        for topic, home in homes.items():
            (remote,) = set(home) - {owner(nodes, first, topic)}
            unload(first, topic)
            before = remote.metric("hulse_log_reads_total")
            check_backlog(first, topic)
            assert remote.metric("hulse_log_reads_total") == before

        nodes.announce(AFTER_A_FAULT)
        victim, home = owner(nodes, first, "a"), holders(nodes, write(first, "a"))
        victim.kill9()
        stranger = next(node for node in nodes.all if node not in home)
        check_backlog(stranger, "a")
        assert {victim, owner(nodes, stranger, "a")} == set(home)


@pytest.mark.long
def test_no_protocol_loses_a_message_when_a_node_is_killed_or_frozen(tmp_path):
    """With `-s`, it prints the longest pause of each publisher."""
    with running_nodes(tmp_path) as nodes, contextlib.ExitStack() as cleanup:
        nodes.start(3, "--kafka", "--mqtt", "--amqp", "--rocketmq", **FEW_PARTITIONS)
        nodes.run("status", "--wait")
        nodes.announce(AFTER_A_FAULT)
        proxy = Proxy(tmp_path / "proxy", settings={"metadataStoreUrl": nodes.server.store}).start()
        cleanup.callback(proxy.kill9)
        addresses = [node.host.address for node in nodes.all]
        streams = [
            protocol_load.Pulsar("pulsar", [proxy.url]),
            protocol_load.Kafka("kafka", addresses),
            protocol_load.Mqtt("mqtt", addresses),
            protocol_load.Amqp("amqp", addresses),
            protocol_load.RocketMq("rocketmq", addresses, tmp_path),
        ]
        cleanup.enter_context(protocol_load.judged(streams))
        for fault, victim in [*((signal.SIGKILL, node) for node in nodes.all), (signal.SIGSTOP, None)]:
            victim = victim or owner(nodes, nodes.all[0], "pulsar")
            for stream in streams:
                stream.longest_pause = 0.0
            victim.process.send_signal(fault)
            protocol_load.wait_for_traffic(streams)
            print(fault.name, *(f"{stream.topic} {stream.longest_pause:.1f} s" for stream in streams), sep=", ")
            if fault == signal.SIGKILL:
                victim.process.wait()
                victim.start()
            else:
                victim.process.send_signal(signal.SIGCONT)
            protocol_load.wait_for_traffic(streams)


@pytest.mark.long
def test_a_node_copies_what_open_ledgers_confirmed_while_it_was_away(tmp_path):
    with running_nodes(tmp_path) as nodes:
        first, *_ = nodes.start(3, **FEW_PARTITIONS, lostBookieRecoveryDelay=600, managedLedgerDefaultAckQuorum=2)
        nodes.announce(AFTER_A_FAULT)
        ledger, writer = write(first, "t"), owner(nodes, first, "t")
        absent = next(node for node in nodes.all if node is not writer)
        shell(nodes, "autorecovery", "-d")
        absent.stop()
        assert write(writer, "t") == ledger
        absent.start()
        assert write(writer, "t") == ledger
        assert "; 0 of" not in nodes.run("status")

        shell(nodes, "autorecovery", "-e")
        assert "does not list" not in nodes.run("status", "--wait")
        assert write(writer, "t") == ledger
        stored = shell(nodes, "readledger", "-l", str(ledger), "-b", absent.id, "-fe", "0", "-le", "14")
        assert re.findall(r"Eid=(\d+)", stored) == [str(entry) for entry in range(15)]


@contextlib.contextmanager
def hanging_log(node, start_writing):
    """Holds the thread of the log in its next fdatasync, as a disk does that never answers."""
    seize, interrupt, to_next_call, all_threads = 0x4206, 0x4207, 24, 0x40000000
    fdatasync = "75 " if os.uname().machine == "x86_64" else "83 "
    thread = threads_named(node, "bookie-log")[0]
    ptrace = ctypes.CDLL(None).ptrace
    if ptrace(seize, thread, None, None) != 0:
        pytest.skip("ptrace is not permitted")
    try:
        assert ptrace(interrupt, thread, None, None) == 0
        os.waitpid(thread, all_threads)
        writing = start_writing()
        while not pathlib.Path(f"/proc/{thread}/syscall").read_text().startswith(fdatasync):
            assert ptrace(to_next_call, thread, None, None) == 0
            until(lambda: os.waitpid(thread, all_threads | os.WNOHANG)[0], 120)
        yield writing
    finally:
        node.process.kill()
        while os.WIFSTOPPED(os.waitpid(thread, all_threads)[1]):
            pass


@pytest.mark.long
def test_a_node_whose_disk_hangs_leaves_its_topics_to_the_others(tmp_path):
    with running_nodes(tmp_path) as nodes:
        # These ledgers cannot do without their writer's own replica.
        two = {"managedLedgerDefaultEnsembleSize": 2, "managedLedgerDefaultWriteQuorum": 2}
        log = {"bookkeeperClientTimeoutInSeconds": 10, "journalCommitOnIoThreads": False}
        first, *_ = nodes.start(3, **two, **log, **FEW_PARTITIONS)
        nodes.run("status", "--wait")
        nodes.announce(AFTER_A_FAULT)
        write(first, "t")
        victim = owner(nodes, first, "t")
        other = next(node for node in nodes.all if node is not victim)
        victim.announce("disk hangs")
        with ThreadPoolExecutor() as threads, hanging_log(victim, lambda: threads.submit(write, other, "t")) as writing:
            writing.result()
            until(lambda: "disk hangs" in victim.log_text(), 120)
            check_backlog(other, "t")
        assert victim.process.wait() == 1
        until(lambda: "HulseServerStalled" in other.get("/admin/v2/alerts")["alerts"], 60)
        alerts = other.get("/admin/v2/alerts")["alerts"]
        (case,) = alerts["HulseServerStalled"]["worst"]
        assert case["server"] == victim.id and case["cause"].endswith("a write has hung, so the node has exited")
        assert "HulseServerDown" not in alerts
        with curing(other, "HulseServerStalled"):
            victim.start()


@pytest.mark.long
def test_a_removed_node_leaves_no_empty_ledger_behind_of_which_it_was_the_only_bookie(tmp_path):
    with running_nodes(tmp_path) as nodes:
        first, second, _ = nodes.start(3, **FEW_PARTITIONS, **QUICK)
        nodes.run("status", "--wait")
        nodes.announce(AFTER_A_FAULT)
        single = {"bookkeeperEnsemble": 1, "bookkeeperWriteQuorum": 1, "bookkeeperAckQuorum": 1}
        assert second.call("PUT", "/admin/v2/namespaces/public/single", {"persistence": single})[0] == 204
        with connected(second) as client:
            topics = [f"public/single/t{number}" for number in range(24)]
            producers = [client.create_producer(topic, send_timeout_millis=120_000) for topic in topics]
            nodes.run("remove", first.id, "--accept-fewer-replicas")
            assert first.process.wait(120) == 0
            for producer in producers:
                producer.send(b"after")


@pytest.mark.long
def test_a_node_is_drained_and_a_lost_disk_is_replaced(tmp_path):
    with running_nodes(tmp_path) as nodes:
        first, second, third = nodes.start(3, **FEW_PARTITIONS, **QUICK)
        nodes.run("status", "--wait")
        ledger = write(first, "t")
        assert "--accept-fewer-replicas" in refusal(nodes.command("remove", first.id))
        (fourth,) = nodes.start(1, **FEW_PARTITIONS, **QUICK)
        nodes.announce(AFTER_A_FAULT)
        with protocol_load.judged([protocol_load.Pulsar(f"live-{number}", [third.url]) for number in range(3)]):
            nodes.run("remove", first.id)
            assert first.process.wait(120) == 0
            assert holders(nodes, ledger) == [second, third, fourth]
            assert "hulse node reset" in refusal(first.command())

            second.kill9()
            shutil.rmtree(second.folder)
            assert f"hulse node remove {second.id}" in refusal(second.command())
            until(lambda: "2 of 3 nodes" in nodes.run("status"), 120)
            nodes.run("remove", second.id)
            assert quorums(nodes, ledger) == "2/2/2"
            second.start()
            assert "3 of 3 nodes" in nodes.run("status", "--wait")
        assert holders(nodes, ledger) == [second, third, fourth]
        check_backlog(second, "t")
