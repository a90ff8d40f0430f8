"""Networks that break between an owner, its bookies and the metadata store.

Nothing confirmed is lost, and there are no two owners. Everybody has a host of their own. Ledgers are written and taken over by our BookKeeper client, topics by brokers.
"""

import shutil
import subprocess
import threading
import time

import pytest

import cluster
import languages
from cluster import Cluster
from crashing import XTASK
from handover import Flow, owner_and_successor
from hulse import until
from namespaces import Network

pytestmark = pytest.mark.long

STORE = ["zookeeper"]
BOOKIES = ["bookie0", "bookie1", "bookie2"]
OWNER, SUCCESSOR = ["owner"], ["successor"]


@pytest.fixture(scope="module")
def network():
    if shutil.which("nft") is None:
        languages.missing("`nft`")
    try:
        made = Network(*STORE, *BOOKIES, *OWNER, *SUCCESSOR)
    except OSError as error:
        pytest.skip(f"network namespaces cannot be had here: {error}")
    yield made
    made.close()


@pytest.fixture(scope="module")
def bookies(network, tmp_path_factory):
    folder = tmp_path_factory.mktemp("network")
    store = cluster.zookeeper(folder / "zk", network.hosts["zookeeper"])
    running = Cluster(folder, store, [network.hosts[name] for name in BOOKIES])
    # One test cuts it off from its metadata, for a moment at most where processes start quickly.
    running.bookies[0].announce("metadata|session")
    yield running
    running.stop()


@pytest.fixture
def running(network, bookies):
    """The cluster; afterwards the network is whole again, and every bookie is registered."""
    yield bookies
    network.heal()
    bookies.stop_brokers()
    # The last one was never without metadata.
    until(lambda: len(bookies.bookies[-1].listed()) == len(BOOKIES), what="all bookies")


class Program:
    """One of those with our BookKeeper client, on a host."""

    def __init__(self, host, *arguments):
        self.process = subprocess.Popen(
            [*host.enter, XTASK, "ledgers", *arguments],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )


class Writer(Program):
    """Writes a ledger until it is told to stop, or cannot go on."""

    def __init__(self, network, uri):
        super().__init__(network.hosts["owner"], "append", uri)
        self.network, self.uri, self.confirmed, self.said = network, uri, [], ""
        self.ledger = self.process.stdout.readline().split()[1]
        self.listener = threading.Thread(target=self.listen, daemon=True)
        self.listener.start()
        self.goes_on()

    def listen(self):
        for line in self.process.stdout:
            match line.split():
                case ["confirmed", entry, ms]:
                    self.confirmed.append((int(entry), float(ms)))
                case _:
                    self.said += line

    def last(self):
        return self.confirmed[-1][0] if self.confirmed else -1

    def goes_on(self, entries=100):
        """Waits until so many more are confirmed."""
        wanted = self.last() + entries
        until(lambda: self.last() >= wanted, what="confirmed entries")

    def ends(self):
        """What it says in the end."""
        self.process.wait(timeout=30)
        self.listener.join()
        return self.said

    def is_out(self, successor):
        """It says so, and nothing is confirmed but what the successor has."""
        assert "was fenced by a new owner" in self.ends()
        assert self.last() <= successor.end
        successor.reads_all()


class Successor(Program):
    """Recovers the ledger of a writer that may go on, and knows its end from then on."""

    def __init__(self, writer):
        super().__init__(writer.network.hosts["successor"], "take-over", writer.uri, writer.ledger)
        self.end = int(self.process.stdout.readline())

    def reads_all(self):
        """Every entry up to the end is there, with its content."""
        said, _ = self.process.communicate(timeout=30)
        assert self.process.returncode == 0, said


def unplug(network):
    network.unplug("owner")


def without_bookies(network):
    network.part(OWNER, BOOKIES)


def mute(network):
    network.drop(OWNER, BOOKIES + STORE)


def deaf(network):
    network.drop(BOOKIES + STORE, OWNER)


def with_one_bookie(network):
    network.part(OWNER + ["bookie0"], BOOKIES[1:] + STORE + SUCCESSOR)


@pytest.mark.parametrize("fault", [unplug, without_bookies, mute, deaf, with_one_bookie])
def test_a_writer_that_comes_back_is_fenced(network, running, fault):
    writer = Writer(network, running.uri)
    fault(network)
    successor = Successor(writer)
    assert writer.process.poll() is None, "it cannot know yet"
    network.heal()
    writer.is_out(successor)


def test_a_writer_without_metadata_goes_on_until_it_is_fenced(network, running):
    writer = Writer(network, running.uri)
    network.part(OWNER, STORE)
    writer.goes_on()
    writer.is_out(Successor(writer))


def test_a_writer_that_gives_up_does_not_cut_its_successor_off(network, running):
    writer = Writer(network, running.uri)
    # What it sends is stored, and it never hears so. In the end it wants to close its ledger behind what it heard of.
    network.drop(BOOKIES, OWNER)
    successor = Successor(writer)
    assert f"is closed at entry {successor.end} " in writer.ends()
    assert writer.last() < successor.end == Successor(writer).end
    successor.reads_all()


def test_a_short_break_costs_nothing(network, running):
    writer = Writer(network, running.uri)
    network.unplug("owner")
    time.sleep(0.5)
    network.heal()
    writer.goes_on()
    writer.process.stdin.close()
    assert writer.ends() == f"closed at {writer.last()}\n"
    successor = Successor(writer)
    assert successor.end == writer.last()
    successor.reads_all()


def lossy(network):
    network.part(OWNER + SUCCESSOR, BOOKIES + STORE, percent=10)


def slow(network):
    network.limit("owner", kbit=1000)


@pytest.mark.parametrize("weather", [lossy, slow])
def test_adds_go_on(network, running, weather):
    writer = Writer(network, running.uri)
    weather(network)
    before, began = len(writer.confirmed), time.monotonic()
    writer.goes_on(500)
    rate = 500 / (time.monotonic() - began)
    took = sorted(ms for _, ms in writer.confirmed[before:])
    half, longest = took[len(took) // 2], took[-1]
    print(f"{weather.__name__}: {rate:.0f} entries/s, confirmed after {half} ms (p50), {longest} ms at most")
    writer.is_out(Successor(writer))


@pytest.mark.parametrize("lost", [STORE, STORE + BOOKIES], ids=["metadata", "metadata and bookies"])
def test_a_cut_off_broker_acknowledges_nothing_that_is_lost(network, running, lost):
    """Clients reach both brokers all the time."""
    topic = f"cut-{len(lost)}"
    hosts = (network.hosts["owner"], network.hosts["successor"])
    one, two = owner_and_successor(running, topic, hosts)
    flow = Flow([one, two], topic)
    flow.goes_on("the first receipts")
    network.part(OWNER, lost)
    until(lambda: two.owner(topic) == two.url, what="the next owner")
    flow.goes_on("receipts of the next owner")
    network.heal()
    until(lambda: one.id in two.get("/admin/v2/brokers"), what="the new registration")
    until(lambda: one.owner(topic) == two.url, what="the first owner's insight")
    flow.check(one.url)
