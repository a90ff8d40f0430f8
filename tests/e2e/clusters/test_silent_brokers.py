"""Topics leave a broker that is frozen or cut off. Sessions and timeouts are longer than any test waits."""

import contextlib
import shutil
import signal
import subprocess

import cluster
import languages
import pytest
from cluster_faults import freeze
from cluster_faults import frozen as freezing
from hulse import until
from namespaces import Network
from steady_load import PythonLoad
from test_proxy import connect, listen, welcome
from wire import CONNECTED, ERROR, PONG, field

pytestmark = pytest.mark.long

PATIENT = {"metadataStoreSessionTimeoutMillis": 600_000, "bookkeeperClientTimeoutInSeconds": 600}
NAMESPACE = "/admin/v2/namespaces/public/silent"
LOOKUP = "/lookup/v2/topic/persistent/public/silent/t0"


@contextlib.contextmanager
def load_on(owner, url):
    assert owner.call("PUT", NAMESPACE, {"bundles": {"numBundles": 1}})[0] == 204
    assert owner.get(f"{LOOKUP}?authoritative=true")["brokerUrl"] == owner.url
    with contextlib.closing(PythonLoad(url, "persistent://public/silent/t", topics=4, rate=40)) as flow:
        flow.lap()
        yield flow
        verdict = flow.finish()
        assert verdict.is_clean(), verdict


@pytest.mark.parametrize("has_store", [True, False])
def test_clients_behind_the_proxy_leave_a_frozen_broker(start_cluster, proxied, has_store):
    running = start_cluster()
    frozen, other = running.broker(**PATIENT), running.broker(**PATIENT)
    frozen.announce("taken over|fenced|write failed|without storing its final state")
    proxy = proxied(metadataStoreUrl=running.store) if has_store else proxied(other)
    with load_on(frozen, proxy.url) as flow:
        freeze(frozen.process)
        print(flow.lap())
        assert "closing the connections of its clients" in proxy.log_text()
        assert other.get("/admin/v2/brokers") == [other.id]

        frozen.process.send_signal(signal.SIGCONT)
        until(lambda: frozen.get(LOOKUP)["brokerUrl"] == other.url, what="the former owner to notice")
        move = f"{NAMESPACE}/0x00000000_0xffffffff/unload?destinationBroker={frozen.id}"
        until(lambda: other.call("PUT", move)[0] == 204, what="the move back")
        flow.lap()


def test_a_broker_that_is_killed_soon_after_a_freeze_loses_its_bundles(start_cluster):
    running = start_cluster()
    victim, other = running.broker(**PATIENT), running.broker(**PATIENT)
    victim.announce("taken over|fenced|write failed|without storing its final state")
    with freezing(victim.process):
        until(lambda: other.get("/admin/v2/brokers") == [other.id], 120)
    until(lambda: len(other.get("/admin/v2/brokers")) == 2, 120)
    assert victim.call("PUT", NAMESPACE, {"bundles": {"numBundles": 1}})[0] == 204
    assert victim.get(f"{LOOKUP}?authoritative=true")["brokerUrl"] == victim.url
    assert other.get(LOOKUP)["brokerUrl"] == victim.url
    victim.kill9()
    until(lambda: other.get(LOOKUP)["brokerUrl"] == other.url, 120)


def test_the_proxy_keeps_the_clients_of_a_java_broker_that_pauses(server, proxied):
    (listener, java), hulse = listen(), server.url.removeprefix("pulsar://")
    proxy = proxied(brokerServiceURL=f"pulsar://{java},{hulse}", brokerWebServiceURL=server.web)
    with listener, contextlib.closing(connect(proxy, field(6, java))) as client:
        paused = welcome(listener)
        assert client.read()[0] == CONNECTED
        # The silence of a Hulse broker begins later, and serves as the clock.
        witness = connect(proxy, field(6, hulse))
        assert witness.read()[0] == CONNECTED
        with freezing(server.process), pytest.raises(ConnectionError):
            witness.read()
        paused.command(PONG, b"")
        assert client.read()[0] == PONG


def test_our_client_leaves_a_host_that_is_not_ready(server):
    (listener, unready), service_not_ready = listen(), 6
    url = server.url.replace("//", f"//{unready},")
    with listener, subprocess.Popen([server.binary, "client", "--url", url, "produce", "t", "-m", "x"]) as client:
        host = welcome(listener)
        host.command(ERROR, field(1, host.read()[1][2]) + field(2, service_not_ready) + field(3, "no session"))
        assert client.wait(120) == 0


def test_a_truncation_that_a_frozen_broker_may_have_done_is_not_repeated(start_cluster):
    running, topic = start_cluster(), "/admin/v2/persistent/public/silent/t"
    owner, other = running.broker(**PATIENT), running.broker(**PATIENT)
    other.announce("may have taken effect")
    assert owner.call("PUT", NAMESPACE, {"bundles": {"numBundles": 1}})[0] == 204
    assert owner.get(f"{LOOKUP}?authoritative=true")["brokerUrl"] == owner.url
    assert owner.call("PUT", f"{topic}/partitions", 1)[0] == 204
    freeze(owner.process)
    status, text = other.call("DELETE", f"{topic}/truncate")
    owner.kill9()
    assert status == 500 and "may have taken effect" in text, text
    assert other.call("DELETE", f"{topic}/truncate")[0] == 204


def test_a_broker_without_bookies_hands_its_bundles_over(tmp_path):
    if shutil.which("nft") is None:
        languages.missing("`nft`")
    try:
        network = Network("store", "bookie", "first", "second")
    except OSError as error:
        pytest.skip(f"network namespaces are not available: {error}")
    with contextlib.closing(network):
        store = cluster.zookeeper(tmp_path / "store", network.hosts["store"])
        running = cluster.Cluster(tmp_path, store, [network.hosts["bookie"]])
        first, second = (running.broker(host=network.hosts[name], **PATIENT) for name in ("first", "second"))
        with load_on(first, first.url) as flow:
            network.part(["first"], ["bookie"])
            print(flow.lap())
            assert first.get(LOOKUP)["brokerUrl"] == second.url
            move = f"{NAMESPACE}/0x00000000_0xffffffff/unload?destinationBroker={first.id}"

            network.heal()
            until(lambda: "reaches the bookies again" in first.log_text(), what="the end of the outage")
            assert second.call("PUT", move) == (204, "")
            flow.lap()
        assert second.unannounced() == []
