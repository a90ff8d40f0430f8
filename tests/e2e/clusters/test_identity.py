"""Who answers at a bookie's port, what it may have lost, and who may ask."""

import contextlib
import socket
import ssl
import struct
import subprocess
import urllib.error
import urllib.request

import pulsar
import pytest
from certificates import Authority
from cluster_faults import frozen
from hulse import BINARY, free_port, until
from machines import running_site
from nodes import AFTER_A_FAULT, refusal, running_nodes
from pulsar_support import connected, send_each
from test_authentication import CLASSES, SECRET, token
from test_nodes import FEW_PARTITIONS, QUICK, check_backlog, holders, quorums, shell, unload, write

pytestmark = pytest.mark.long

# No ledger is closed or copied before the fault.
UNREPAIRED = FEW_PARTITIONS | {"lostBookieRecoveryDelay": 600, "managedLedgerDefaultAckQuorum": 2, "zkTimeout": 60_000}
MESSAGES = 50
VERSION_NODE = b"/hulse/cluster-version-1"


def owner_first(site, **settings):
    """Starts three nodes, which all have the open ledger of the topic `t`."""
    first, *_ = site.start(3, **UNREPAIRED, **settings)
    site.announce(AFTER_A_FAULT)
    ledger, owner = write(first, "t"), site.owner(first, "t")
    assert quorums(site, ledger) == "3/3/2"
    shell(site, "autorecovery", "-d")
    return ledger, owner, *(node for node in site.all if node is not owner)


def publish_the_rest(node):
    with connected(node) as client:
        send_each(client, "t", [b"%d" % number for number in range(5, MESSAGES)], send_timeout_millis=120_000)


def check_nothing_is_lost(node):
    with connected(node) as client:
        client.create_producer("t", send_timeout_millis=120_000).send(b"end")
        reader = client.create_reader("t", pulsar.MessageId.earliest)
        assert [int(body) for body in iter(lambda: reader.read_next(120_000).data(), b"end")] == list(range(MESSAGES))


def start_bookie(node):
    """Does not wait for the broker, which needs other nodes."""
    before = node.log_text().count("bookie registered")
    node.start(wait=False)
    until(lambda: node.log_text().count("bookie registered") > before, 120)


def recovery_command(site, ledger):
    return [BINARY, "shell", "--set", f"metadataStoreUrl={site.server.store}", "readledger", "-l", str(ledger), "-r"]


def recover(site, ledger):
    """Returns the ledger's entries as text. Recovery fails while the bookies are still comparing their replicas."""

    def attempt():
        done = subprocess.run(recovery_command(site, ledger), capture_output=True, text=True, timeout=120)
        print(done.stderr, end="")
        return done.returncode == 0 and done

    return until(attempt, 120, "the recovery").stdout


def try_to_recover(site, ledger):
    """Does what a new owner does first. The only bookie with all entries is silent, so this must not end the ledger."""
    with subprocess.Popen(recovery_command(site, ledger), stdout=subprocess.DEVNULL) as recovery:
        until(lambda: "state=OPEN" not in shell(site, "ledgermetadata", "-l", str(ledger)), 120)
        with contextlib.suppress(subprocess.TimeoutExpired):
            recovery.wait(1.5)
        recovery.kill()


def test_a_node_at_the_address_of_another_is_not_believed(tmp_path):
    with running_site(tmp_path) as site:
        ledger, victim, absent, holder = owner_first(site)
        absent.stop()
        publish_the_rest(victim)
        victim.kill9()
        address = victim.machine.address
        victim.machine.move_to(site.new_address())
        absent.machine.move_to(address)
        absent.machine.publish()
        with frozen(holder.process):
            start_bookie(absent)
            try_to_recover(site, ledger)
        victim.machine.publish()
        victim.start()
        until(absent.healthy, 120)
        check_nothing_is_lost(holder)


def test_a_node_with_a_reverted_disk_is_not_believed(tmp_path):
    with running_site(tmp_path) as site:
        ledger, victim, absent, holder = owner_first(site)
        absent.stop()
        with frozen(victim.process):
            snapshot = victim.machine.snapshot()
        publish_the_rest(victim)
        victim.kill9()
        victim.machine.replace_disk(snapshot)
        with frozen(holder.process):
            # The doubt outlasts a restart.
            start_bookie(victim)
            victim.kill9()
            start_bookie(victim)
            start_bookie(absent)
            try_to_recover(site, ledger)
        until(lambda: victim.healthy() and absent.healthy(), 120)
        check_nothing_is_lost(holder)


@pytest.mark.parametrize("awaits_all", [False, True])
def test_a_reverted_disk_that_looks_like_a_crash_is_not_believed(tmp_path, awaits_all):
    """With `awaits_all`, nothing records that the third node was away."""
    with running_site(tmp_path) as site:
        if not site.server.store.startswith("etcd"):
            pytest.skip("the test edits etcd")
        ledger, victim, absent, holder = owner_first(site, bookieAwaitAllReplicasAfterCrash=awaits_all)
        root = b"/ledgers/underreplication/hulse-" + site.stored(b"/ledgers/INSTANCEID")
        progress, absences = (b"/".join([root, name, victim.id.encode()]) for name in (b"progress", b"absent-1"))
        if awaits_all:
            absent.kill9()
        else:
            absent.stop()
            until(lambda: site.stored(absences) == b'[["%s"]]' % absent.id.encode(), 120)
        with frozen(victim.process):
            recorded, snapshot = site.stored(progress), victim.machine.snapshot()
        publish_the_rest(victim)
        victim.kill9()
        holder.kill9()
        victim.machine.replace_disk(snapshot)
        # The victim has died before its next record, and the holder's session has expired.
        site.etcd("put", key=progress, value=recorded)
        site.etcd("deleterange", key=b"/ledgers/available/" + holder.id.encode())
        start_bookie(victim)
        victim.kill9()
        start_bookie(absent)
        start_bookie(victim)
        try_to_recover(site, ledger)
        assert "state=IN_RECOVERY" in shell(site, "ledgermetadata", "-l", str(ledger))
        start_bookie(holder)
        assert recover(site, ledger).count("Eid=") == MESSAGES


def test_a_node_moves_but_its_copy_does_not_serve_beside_it(tmp_path):
    with running_site(tmp_path) as site:
        (original,), copy = site.start(1, **FEW_PARTITIONS), site.add(**FEW_PARTITIONS)
        site.announce(AFTER_A_FAULT)
        write(original, "t")
        with frozen(original.process):
            copy.machine.replace_disk(original.machine.snapshot())
        (copy.machine.disk / "node").rename(copy.machine.disk / "elsewhere")
        copy.data_dir = site.mount_point / "elsewhere"
        assert "n0:3181 is running already" in refusal(copy.command())
        check_backlog(original, "t")

        original.stop()
        copy.start()
        check_backlog(copy, "t")
        assert "n0:3181 is running already" in refusal(original.command())
        # The address is free for a new node, although its id is not.
        original.machine.replace_disk()
        original.start()
        status = site.run("status")
        assert "2 of 2 nodes" in status and "n0:3181.2" in status, status


def test_a_node_takes_back_a_ledger_that_it_has_collected(tmp_path):
    with running_nodes(tmp_path) as nodes:
        collecting = {"gcWaitTime": 500, "gcOverreplicatedLedgerWaitTime": 300}
        # By default, the ledgers of a node that has stopped cleanly are copied only after five minutes.
        first, *_ = nodes.start(4, **FEW_PARTITIONS, **QUICK, **collecting, lostBookieRecoveryDelay=0)
        nodes.announce(AFTER_A_FAULT)
        ledger = write(first, "t")
        unload(first, "t")
        returning, lost, kept = holders(nodes, ledger)
        returning.stop()
        until(lambda: returning not in holders(nodes, ledger), 120)
        returning.start()
        until(lambda: "deleted over-replicated ledgers" in returning.log_text(), 120)
        lost.stop()
        until(lambda: returning in holders(nodes, ledger), 120)
        returning.kill9()
        returning.start()
        stored = shell(nodes, "readledger", "-l", str(ledger), "-b", returning.id, "-fe", "0", "-le", "4")
        assert stored.count("Eid=") == 5
        check_backlog(kept, "t")


def test_verify_reports_entries_beyond_the_recorded_end(tmp_path):
    with running_nodes(tmp_path) as nodes:
        (node,) = nodes.start(1, **FEW_PARTITIONS)
        key = b"/ledgers/00/0000/L%04d" % write(node, "t")
        unload(node, "t")
        stored = nodes.stored(key)
        for end, expected in [(4, []), (3, ["NOTE"]), (2, ["DAMAGED"])]:
            # These are the fields with the last entry and the state.
            nodes.etcd("put", key=key, value=stored.replace(b"\x20\x04\x28\x03", b"\x20%c\x28\x03" % end))
            done = subprocess.run([BINARY, "verify", "--admin-url", node.web, "t"], capture_output=True, text=True)
            found = [line.split()[0] for line in done.stdout.splitlines() if "beyond the recorded end" in line]
            assert found == expected


def admits_strangers(node, trusted=None):
    """Reads an entry as a Java client does, in version 2 of the protocol. With a CA's file, it first starts TLS."""
    connection = socket.create_connection((node.host.address, node.settings["bookiePort"]), 120)
    if trusted:
        start_tls = bytes.fromhex("0a06080310091800d20600")
        connection.sendall(struct.pack(">I", len(start_tls)) + start_tls)
        connection.recv(*struct.unpack(">I", connection.recv(4, socket.MSG_WAITALL)), socket.MSG_WAITALL)
        context = ssl.create_default_context(cafile=trusted)
        connection = context.wrap_socket(connection, server_hostname=node.host.address)
    with connection:
        connection.sendall(struct.pack(">IBBHqq", 20, 2, 2, 0, 0, 0))
        unauthorized = 102
        return struct.unpack(">8xI", connection.makefile("rb").read(12)) != (unauthorized,)


def secure(folder, *nodes):
    (folder / "secret").write_bytes(SECRET)
    for node in nodes:
        node.headers = {"Authorization": f"Bearer {token('admin')}"}
        node.settings |= FEW_PARTITIONS | {"authenticationEnabled": True, "authenticationProviders": f"{CLASSES}Token"}
        node.settings |= {"tokenSecretKey": f"file://{folder}/secret"}
        node.announce("anyone who reaches the metadata store")


def tool(node, *words):
    """Runs a command with the node's configuration file."""
    with open(f"{node.folder}.conf", "w") as conf:
        conf.writelines(f"{key}={value}\n" for key, value in node.settings.items())
    at = 1 if words[0] == "shell" else 2
    command = [BINARY, *words[:at], "--conf", conf.name, *words[at:]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_new_cluster_with_authentication_closes_its_bookie_ports(tmp_path):
    with running_nodes(tmp_path) as nodes:
        port = free_port()
        first, second = nodes.add(httpServerEnabled=True, httpServerHost="127.0.0.1", httpServerPort=port), nodes.add()
        secure(tmp_path, first, second)
        first.start()
        second.start()
        assert "anyone who reaches the metadata store can read the key of the bookie ports" in first.log_text()
        assert not admits_strangers(first) and not admits_strangers(second)
        urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/bookie/state", timeout=120).close()
        with pytest.raises(urllib.error.HTTPError, match="403"):
            urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/ledger/read?ledger_id=0", timeout=120)
        nodes.announce(AFTER_A_FAULT)
        tool(first, "shell", "simpletest", "-e", "2", "-w", "2", "-a", "2", "-n", "3")
        assert "does not list" not in tool(first, "node", "status")
        tool(first, "metadata", "backup", tmp_path / "backup")
        first.kill9()
        second.kill9()
        with first.without_metadata(), second.without_metadata():
            assert not admits_strangers(first)
            assert "nothing was changed" in tool(first, "metadata", "restore", tmp_path / "backup")


@pytest.mark.parametrize("version", [b"0.8", b"0.9"])
def test_an_existing_cluster_closes_its_ports_once_its_version_allows_that(tmp_path, version):
    with running_nodes(tmp_path) as nodes:
        first, second = nodes.start(2, **FEW_PARTITIONS)
        nodes.announce(AFTER_A_FAULT)
        second.stop()
        first.stop()
        nodes.etcd("put", key=VERSION_NODE, value=version)
        secure(tmp_path, first, second)
        second.start(wait=False)
        first.start()
        until(second.healthy, 120)
        if version == b"0.8":
            assert "anyone who reaches the bookie port" in second.log_text()
            assert admits_strangers(first) and admits_strangers(second)
            assert first.call("POST", "/admin/v2/hulse/cluster-version")[0] < 300
        until(lambda: not admits_strangers(first) and not admits_strangers(second), 120)
        until(lambda: first.healthy() and second.healthy(), 120)


def test_the_tools_take_the_configuration_of_a_node_whose_bookie_has_tls(tmp_path):
    with running_nodes(tmp_path) as nodes:
        node, authority = nodes.add(), Authority(tmp_path / "keys")
        certificate, key = authority.sign("node", f"IP:{node.host.address}")
        trusted = authority.certificate(authority.name)
        node.settings |= {"tlsProviderFactoryClass": "org.apache.bookkeeper.tls.TLSContextFactory"}
        node.settings |= {"tlsKeyStoreType": "PEM"}
        node.settings |= {"tlsCertificatePath": certificate, "tlsKeyStore": key, "tlsTrustStore": trusted}
        node.settings |= {"bookkeeperTLSClientAuthentication": True, "bookkeeperTLSTrustCertsFilePath": trusted}
        secure(tmp_path, node)
        node.start()
        tool(node, "shell", "simpletest", "-e", "1", "-w", "1", "-a", "1", "-n", "3")
        tool(node, "metadata", "backup", tmp_path / "backup")
        assert "nothing was changed" in tool(node, "metadata", "restore", tmp_path / "backup")
