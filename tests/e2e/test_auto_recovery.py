"""Auto-recovery as processes of a cluster of ZooKeeper's: who is the auditor, and that ledgers of a lost bookie come back on another."""

import shutil
import subprocess

import pytest

import languages
from bookies import OK, Bookie, ZooKeeper
from hulse import BINARY, until

pytestmark = pytest.mark.long

ENTRIES = 30


@pytest.fixture(scope="module")
def zookeeper(tmp_path_factory):
    if not ZooKeeper.is_installed():
        languages.missing("ZooKeeper")
    server = ZooKeeper(tmp_path_factory.mktemp("zookeeper") / "zk").start()
    shell(server, "initnewcluster")
    yield server
    server.stop()


def shell(zookeeper, *arguments):
    """What it prints; nothing if the answer is no."""
    command = [BINARY, "shell", "--set", f"metadataServiceUri={zookeeper.uri}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    return done.stdout if done.returncode == 0 else ""


def closed_ledger(bookies, entries):
    """Metadata in the original's older form, of a ledger whose entries have no digest."""
    members = " ".join(f'ensembleMember: "{bookie.id}"' for bookie in bookies)
    return (
        "BookieMetadataFormatVersion\t2\n"
        f"quorumSize: 2\nensembleSize: {len(bookies)}\nlength: 0\nlastEntryId: {entries - 1}\nstate: CLOSED\n"
        f'segment {{ {members} firstEntryId: 0 }}\ndigestType: DUMMY\npassword: ""\nackQuorumSize: 2\n'
    )


def write(zookeeper, folder, ledger, bookies):
    """A closed ledger of some entries, all of which are on both bookies."""
    for bookie in bookies:
        client = bookie.connect()
        assert [client.add(ledger, entry, b"entry %d" % entry) for entry in range(ENTRIES)] == [OK] * ENTRIES
    metadata = folder / "metadata"
    metadata.write_text(closed_ledger(bookies, ENTRIES))
    shell(zookeeper, "ledgermetadata", "-ledgerid", str(ledger), "-restorefromfile", str(metadata))


def tls(folder):
    """Settings of a bookie whose certificate is signed by an authority of its own."""
    if not shutil.which("openssl"):
        languages.missing("openssl")
    folder.mkdir()

    def openssl(*arguments):
        subprocess.run(["openssl", *arguments], cwd=folder, check=True, capture_output=True)

    new = ["req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    openssl(*new, "-x509", "-subj", "/CN=authority", "-keyout", "authority.key", "-out", "authority.pem")
    openssl(*new, "-subj", "/CN=bookie", "-keyout", "key.pem", "-out", "request.pem")
    (folder / "extensions").write_text("subjectAltName=IP:127.0.0.1\n")
    signing = ["-CA", "authority.pem", "-CAkey", "authority.key", "-CAcreateserial", "-extfile", "extensions"]
    openssl("x509", "-req", "-in", "request.pem", *signing, "-out", "certificate.pem")
    return {
        "tlsProviderFactoryClass": "org.apache.bookkeeper.tls.TLSContextFactory",
        "tlsKeyStoreType": "PEM",
        "tlsKeyStore": folder / "key.pem",
        "tlsCertificatePath": folder / "certificate.pem",
        "tlsTrustStore": folder / "authority.pem",
    }


class AutoRecovery(Bookie):
    """One `hulse autorecovery`."""

    HEALTH = "/heartbeat", "OK\n"

    def command(self, **changed):
        return [word if word != "bookie" else "autorecovery" for word in super().command(**changed)]


def test_a_lost_bookie_is_replaced_in_its_ledgers(zookeeper, tmp_path):
    bookies = [Bookie(tmp_path / f"bookie{index}", zookeeper.uri).start() for index in range(3)]
    daemon = AutoRecovery(tmp_path / "daemon", zookeeper.uri, auditorPeriodicCheckInterval=0, lostBookieRecoveryDelay=1).start()
    lost, stays, new = bookies
    until(lambda: daemon.get("/api/v1/autorecovery/status")["enabled"], what="the switch")
    auditor = until(lambda: shell(zookeeper, "whoisauditor"), what="an auditor")
    assert auditor == f"Auditor: {daemon.id}\n"

    write(zookeeper, tmp_path, 7, [lost, stays])
    lost.stop()
    moved = f"ensembles={{0=[{new.id}, {stays.id}]}}"
    until(lambda: moved in shell(zookeeper, "ledgermetadata", "-ledgerid", "7"), what="the ledger's new bookie")
    until(lambda: "count: 0" in shell(zookeeper, "listunderreplicated"), what="no mark")
    client = new.connect()
    assert [client.read(7, entry) for entry in (0, ENTRIES - 1)] == [b"entry 0", b"entry %d" % (ENTRIES - 1)]
    assert daemon.gauge("replication_worker_NUM_ENTRIES_WRITTEN") == ENTRIES

    # The next daemon takes over where this one stops.
    beside = Bookie(tmp_path / "beside", zookeeper.uri, autoRecoveryDaemonEnabled="true").start()
    daemon.stop()
    until(lambda: shell(zookeeper, "whoisauditor") == f"Auditor: {beside.id}\n", what="the next auditor")
    assert beside.get("/api/v1/bookie/cluster_info")["auditorId"] == beside.id
    shell(zookeeper, "deleteledger", "-ledgerid", "7", "-force")
    for bookie in (beside, stays, new):
        bookie.stop()
        assert bookie.unannounced() == []
    assert [daemon.unannounced(), lost.unannounced()] == [[], []]


def test_entries_are_copied_over_tls(zookeeper, tmp_path):
    ours, others = tls(tmp_path / "ours"), tls(tmp_path / "others")
    settings = {**ours, "tlsClientAuthentication": "true"}
    # The entries are brought to the first two in clear text.
    bookies = [
        Bookie(tmp_path / f"bookie{index}", zookeeper.uri, onlySecureClientsAllowed=only, **settings).start()
        for index, only in enumerate(["false", "false", ""])
    ]
    lost, stays, new = bookies
    with pytest.raises((ConnectionError, AssertionError)):
        new.connect().add(9, 0, b"clear")
    new.announce("sent a request without TLS")
    write(zookeeper, tmp_path, 8, [lost, stays])
    lost.stop()

    def where():
        return shell(zookeeper, "ledgermetadata", "-ledgerid", "8")

    # Who does not know the bookies' authority copies nothing, least of all in clear text.
    for bookie in (stays, new):
        bookie.announce("TLS handshake failed")
    stranger = AutoRecovery(tmp_path / "stranger", zookeeper.uri, **{**ours, "clientTrustStore": others["tlsTrustStore"]})
    stranger.start()
    until(lambda: stranger.gauge("replication_worker_NUM_DEFER_LEDGER_LOCK_RELEASE_OF_FAILED_LEDGER") > 0, what="a failure")
    assert f"ensembles={{0=[{lost.id}, {stays.id}]}}" in where()
    stranger.stop()

    daemon = AutoRecovery(tmp_path / "daemon", zookeeper.uri, **settings).start()
    until(lambda: f"ensembles={{0=[{new.id}, {stays.id}]}}" in where(), what="the ledger's new bookie")
    daemon.stop()
    shell(zookeeper, "deleteledger", "-ledgerid", "8", "-force")
    for bookie in (stays, new):
        bookie.stop()
    assert [server.unannounced() for server in (daemon, *bookies)] == [[], [], [], []]


def test_a_daemon_needs_no_address_that_others_can_reach(tmp_path):
    daemon = AutoRecovery(tmp_path / "daemon", "metadata-store:memory:local", advertisedAddress="", allowLoopback="false")
    assert "no cluster was set up there" in daemon.refused()
