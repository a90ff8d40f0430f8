"""Checks the web console with many topics, in a cluster, with axe, Firefox and Keycloak."""

import argparse
import contextlib
import pathlib
import signal
import subprocess
import sys
import tempfile
import time

import cluster
import keycloak
import languages
import wire
from console_support import CHECKS, TOPICS, drive, fill, install_packages
from hulse import HERE, Server, until
from long_runs import Options
from many_topics import open_topics
from pulsar_support import connected

SCRIPT = CHECKS / "long.js"
LIST_NAMES = """public class ListNames {
    public static void main(String[] url) throws Exception {
        try (var admin = org.apache.pulsar.client.admin.PulsarAdmin.builder().serviceHttpUrl(url[0]).build()) {
            java.util.stream.Stream.of(admin.tenants().getTenants(), admin.namespaces().getNamespaces("acme"),
                    admin.topics().getPartitionedTopicList("acme/shop"), admin.topics().getList("acme/shop"))
                .flatMap(names -> names.stream().sorted()).forEach(name -> System.out.print(name + " "));
        }
    }
}"""


def check_pages(folder: pathlib.Path, options: argparse.Namespace) -> None:
    server = Server(folder / "data").start()
    try:
        with connected(server) as app:
            clients = fill(server, app)
            drive(SCRIPT, "pages", server, options.minutes, seconds=900 + 60 * options.minutes)
            del clients
    finally:
        server.kill9()


def check_layout(folder: pathlib.Path, _: argparse.Namespace) -> None:
    server = Server(folder / "data").start()
    try:
        with connected(server) as app:
            clients = fill(server, app)
            drive(CHECKS / "journeys.js", "layout", server)
            del clients
    finally:
        server.kill9()


def check_firefox(folder: pathlib.Path, _: argparse.Namespace) -> None:
    server = Server(folder / "data").start()
    try:
        with connected(server) as app:
            clients = fill(server, app)
            drive(SCRIPT, "everyPage", server, browser="firefox-esr")
            del clients
    finally:
        server.kill9()


def check_keycloak(folder: pathlib.Path, _: argparse.Namespace) -> None:
    server = Server(folder / "data", settings={"authorizationEnabled": "true", "superUserRoles": "admin"})
    # Under this name the provider is another site than the console, as it is in production.
    with keycloak.running(folder, [server.web], host="localhost") as provider:
        server.settings |= provider.settings()
        server.headers = {"Authorization": f"Bearer {provider.token('admin')}"}
        server.start()
        try:
            for name in ("chromium", "firefox-esr"):
                drive(CHECKS / "openid.js", "keycloak", server, provider.url, "admin", keycloak.PASSWORD, browser=name)
        finally:
            server.kill9()


def check_crowded(folder: pathlib.Path, options: argparse.Namespace) -> None:
    server = Server(folder / "data", settings={"keepAliveIntervalSeconds": 3600}).start()
    try:
        with contextlib.closing(open_topics(server, options.topics)) as connection:
            for number in range(90, 100):
                assert server.call("PUT", f"{TOPICS}/topic-{number}/subscription/s")[0] == 204
                for sequence in range(number - 89):
                    assert wire.send(connection, b"m", number, sequence)[0] == wire.SEND_RECEIPT
            until(lambda: server.get("/admin/v2/topic-list")["totals"]["msgBacklog"] == 55)
            drive(SCRIPT, "crowded", server, options.topics)
    finally:
        server.kill9()


def check_cluster(folder: pathlib.Path, _: argparse.Namespace) -> None:
    settings = {"zkTimeout": 30_000, "autoRecoveryDaemonEnabled": "true"}
    running = cluster.Cluster(folder, cluster.etcd(folder / "etcd"), hosts=[HERE] * 2, **settings)
    healthy, slow = running.bookies
    for bookie in running.bookies:
        # No bookie is left to take the copies of the one that stops.
        bookie.announce("replicat|lost")
    try:
        brokers = [running.broker((2, 2, 2), metadataStoreSessionTimeoutMillis=30_000) for _ in range(2)]
        with connected(brokers[0]) as app:
            producer = app.create_producer("t")
            producer.send(b"first")
            owner, other = brokers if brokers[0].owner("t") == brokers[0].url else reversed(brokers)

            def slowed_publish() -> str:
                sent: list[str] = []
                slow.process.send_signal(signal.SIGSTOP)
                try:
                    producer.send_async(b"m", lambda _, at: sent.append(f"{at.ledger_id()}:{at.entry_id()}"))
                    until(lambda: owner.get(f"{TOPICS}/t/internalStats")["pendingAddEntriesCount"])
                    time.sleep(0.3)
                finally:
                    slow.process.send_signal(signal.SIGCONT)
                return str(until(lambda: sent)[0])

            def move() -> str:
                bundle = owner.get("/lookup/v2/topic/persistent/public/default/t/bundle", raw=True).strip('"')
                path = f"/admin/v2/namespaces/public/default/{bundle}/unload?destinationBroker={other.id}"
                assert (answer := owner.call("PUT", path))[0] == 204, answer
                return str(other.web)

            def count_marked() -> int:
                return len(healthy.get("/api/v1/autorecovery/list_under_replicated_ledger"))

            actions = {"slowed_publish": slowed_publish, "move": move, "stop_bookie": slow.stop}
            drive(SCRIPT, "cluster", owner, slow.id, count_marked=count_marked, **actions)
    finally:
        for broker in running.brokers:
            broker.kill9()
        running.stop()


def check_devices(folder: pathlib.Path, _: argparse.Namespace) -> None:
    running = cluster.Cluster(folder, cluster.etcd(folder / "etcd"), hosts=[HERE] * 2, zkTimeout=30_000)
    try:
        brokers = [running.broker((2, 2, 2), webSocketServiceEnabled="true") for _ in range(2)]
        owner, other = brokers if brokers[0].owner("readings") == brokers[0].url else reversed(brokers)

        def stall_bookie() -> None:
            running.bookies[0].process.send_signal(signal.SIGSTOP)
            time.sleep(3)
            running.bookies[0].process.send_signal(signal.SIGCONT)

        drive(CHECKS / "devices.js", "cluster", other, stall_bookie=stall_bookie, kill_owner=owner.kill9)
    finally:
        for broker in running.brokers:
            broker.kill9()
        running.stop()


def check_java(folder: pathlib.Path, _: argparse.Namespace) -> None:
    """The library that `pulsar-admin` calls lists what the console has created."""
    (folder / "ListNames.java").write_text(LIST_NAMES)
    java = languages.jvm("admin", "-Dorg.slf4j.simpleLogger.defaultLogLevel=off", folder / "ListNames.java")
    server = Server(folder / "data").start()
    try:
        listing = [*java, server.web]
        drive(CHECKS / "journeys.js", "creating", server, list=lambda: subprocess.check_output(listing, text=True))
    finally:
        server.kill9()


def main() -> int:
    parts = {
        "crowded": check_crowded,
        "cluster": check_cluster,
        "devices": check_devices,
        "firefox": check_firefox,
        "java": check_java,
        "keycloak": check_keycloak,
        "layout": check_layout,
        "pages": check_pages,
    }
    parser = Options("bench console", __doc__)
    parser.add("--topics", 100_000, "of the part `crowded`; at least 200")
    parser.add("--minutes", 60.0, "for which the part `pages` leaves the overview open")
    parser.add("--only", about="run only this part", choices=parts)
    options = parser.parse_args()
    if options.topics < 200:
        parser.error("--topics must be at least 200, which fill three pages")
    install_packages()
    failed = []
    for name in [options.only] if options.only else parts:
        with tempfile.TemporaryDirectory() as folder:
            try:
                parts[name](pathlib.Path(folder), options)
            except AssertionError as error:
                print(str(error).partition("\n")[0] or repr(error))
                failed.append(name)
    print(f"Failed: {', '.join(failed)}" if failed else "All checks passed.")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
