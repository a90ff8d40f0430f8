"""Measures how long publishes pause while brokers and bookies are killed, stopped and restarted, and while bundles
move. Three brokers and four bookies run with default settings and quorums of 3/2/2, under load from the official Python
and Java clients. Exits with 1 if a limit is missed, or if a message is lost, reordered or wrongly delivered again."""

import argparse
import contextlib
import pathlib
import signal
import time
from collections.abc import Callable

import cluster
from bookies import ZooKeeper
from cluster import Broker, Cluster
from harness import faulty_cluster
from hulse import until
from long_runs import Options, report, restart, run_cases
from pulsar_support import service_url
from steady_load import JavaLoad, Lap, PythonLoad

NAMESPACE = "/admin/v2/namespaces/public/failover"
TOPICS = "persistent://public/failover/"


class Run:
    """One cluster under load, and the cases that are played on it."""

    def __init__(self, running: Cluster, options: argparse.Namespace, cleanup: contextlib.ExitStack) -> None:
        self.options, self.bookies = options, running.bookies
        self.brokers = [running.broker((3, 2, 2), metadataStoreSessionTimeoutMillis=30_000) for _ in range(3)]
        self.admin("PUT", NAMESPACE, {"bundles": {"numBundles": 12}})
        url = service_url(*self.brokers)
        self.loads: list[PythonLoad | JavaLoad] = []
        topics, rate = options.topics // len(options.clients), options.rate // len(options.clients)
        for client in options.clients:
            if client == "java":
                self.loads.append(JavaLoad(url, f"{TOPICS}java-", topics, rate, options.ack_group_ms))
            else:
                self.loads.append(PythonLoad(url, f"{TOPICS}python-", topics, rate))
            cleanup.callback(self.loads[-1].close)
        self.laps()
        time.sleep(options.warm_up)

    def admin(self, method: str, path: str, body: object = None) -> None:
        answer = self.brokers[0].call(method, path, body)
        assert answer[0] == 204, answer

    def laps(self) -> list[Lap]:
        return [load.lap() for load in self.loads]

    def judge(self, what: str, limit: float, figure: Callable[[Lap], float] = lambda lap: lap.slowest) -> None:
        figures = [figure(lap) for lap in self.laps()]
        shown = "".join(f"  {load.name} {one:6.3f} s" for load, one in zip(self.loads, figures, strict=True))
        report(f"{what:<62}{shown}  limit {limit} s", max(figures) <= limit)

    def owned(self, broker: Broker) -> list[str]:
        owned = broker.get(f"/admin/v2/brokers/test/{broker.id}/ownedNamespaces")
        return [name.rsplit("/", 1)[1] for name in owned if name.startswith("public/failover/")]

    def use_quorums(self, ensemble: int, write: int, ack: int) -> None:
        quorums = {"bookkeeperEnsemble": ensemble, "bookkeeperWriteQuorum": write, "bookkeeperAckQuorum": ack}
        self.admin("POST", f"{NAMESPACE}/persistence", quorums)
        # New quorums apply to new ledgers.
        self.admin("PUT", f"{NAMESPACE}/unload")
        self.settle()

    def settle(self) -> None:
        """Lets the clients recover, and forgets what they have measured so far."""
        self.laps()
        time.sleep(2)
        self.laps()

    def moves(self) -> None:
        arrived, moves = 0, self.options.moves
        for number in range(moves):
            owners = {bundle: broker for broker in self.brokers for bundle in self.owned(broker)}
            bundle = sorted(owners)[number % len(owners)]
            owner = owners[bundle]
            to = self.brokers[(self.brokers.index(owner) + 1) % len(self.brokers)]
            status, _ = owner.call("PUT", f"{NAMESPACE}/{bundle}/unload?destinationBroker={to.id}")
            arrived += status == 204 and bundle in self.owned(to)
            time.sleep(self.options.move_interval)
        report(f"unload to a named broker: {arrived} of {moves} arrive", arrived == moves)
        self.judge(f"publish p99.9 during {moves} moves", 0.05, lambda lap: lap.p999)

    def kill_broker(self) -> None:
        owner = max(self.brokers, key=lambda broker: len(self.owned(broker)))
        owner.kill9()
        time.sleep(1)
        self.judge("kill -9 of an owner: pause", 3)
        owner.start()

    def restart_broker(self) -> None:
        owner = max(self.brokers, key=lambda broker: len(self.owned(broker)))
        restart(owner)
        self.judge("kill -9 of an owner that restarts at once: pause", 3)

    def kill_broker_and_stop_bookie(self) -> None:
        owner = max(self.brokers, key=lambda broker: len(self.owned(broker)))
        self.bookies[0].process.send_signal(signal.SIGSTOP)
        owner.kill9()
        time.sleep(self.options.outage)
        self.bookies[0].process.send_signal(signal.SIGCONT)
        self.judge("kill -9 of an owner and SIGSTOP of a bookie: pause", 5)
        until(self.bookies[0].healthy, what="the bookie")
        owner.start()

    def stop_bookie(self) -> None:
        self.bookies[0].process.send_signal(signal.SIGSTOP)
        time.sleep(2 * self.options.outage)
        self.bookies[0].process.send_signal(signal.SIGCONT)
        self.judge(f"SIGSTOP of a bookie for {2 * self.options.outage} s, with a spare: pause", 2)
        until(self.bookies[0].healthy, what="the bookie")

    def rolling_restart(self) -> None:
        for server in [*self.brokers, *self.bookies]:
            server.stop()
            time.sleep(1)
            server.start()
            time.sleep(1)
        self.judge("rolling restart of all brokers and bookies: pause", 1)

    def kill_bookie(self) -> None:
        def outage() -> float:
            self.bookies[0].kill9()
            time.sleep(self.options.outage)
            self.bookies[0].start()
            return time.time()

        case = "kill -9 of one of three bookies"
        self.bookies[3].stop()
        self.use_quorums(3, 2, 2)
        returned = outage()
        self.judge(f"{case}, 3/2/2: pause after its return", 1, lambda lap: max(0.0, lap.resumed - returned))
        self.use_quorums(3, 3, 2)
        outage()
        self.judge(f"{case}, 3/3/2: pause", 1)
        for broker in self.brokers:
            broker.stop()
            broker.settings["bookkeeper_opportunisticStriping"] = "true"
            broker.start()
        self.use_quorums(3, 2, 2)
        outage()
        self.judge(f"{case}, opportunistic striping: pause", 1)
        self.bookies[3].start()

    def finish(self) -> None:
        for load in self.loads:
            verdict = load.finish()
            report(f"{load.name}: {verdict}", verdict.is_clean())


CASES = {
    "moves": Run.moves,
    "kill-broker": Run.kill_broker,
    "restart-broker": Run.restart_broker,
    "kill-broker-and-stop-bookie": Run.kill_broker_and_stop_bookie,
    "stop-bookie": Run.stop_bookie,
    "rolling-restart": Run.rolling_restart,
    "kill-bookie": Run.kill_bookie,
}


def zookeeper(folder: pathlib.Path) -> ZooKeeper:
    """Unlike the tests' ZooKeeper, this one syncs its log and grants the default session timeout."""
    server = ZooKeeper(folder)
    server.conf.write_text(server.conf.read_text().replace("forceSync=no", "maxSessionTimeout=40000"))
    return server.start()


STORES = {"zookeeper": zookeeper, "etcd": cluster.etcd}


def play(store: str, options: argparse.Namespace, folder: pathlib.Path) -> None:
    """Plays the cases on a new cluster."""
    print(f"{options.topics} topics, {options.rate} messages per second", flush=True)
    with faulty_cluster(folder, 4, STORES[store], zkTimeout=10_000) as running, contextlib.ExitStack() as cleanup:
        run = Run(running, options, cleanup)
        for case in options.cases:
            run.settle()
            CASES[case](run)
        run.finish()


def main() -> None:
    parser = Options("soak failover", __doc__)
    stores, clients = list(STORES), ["python", "java"]
    parser.add_list("--stores", stores)
    parser.add_list("--clients", clients)
    parser.add_list("--cases", CASES)
    parser.add("--topics", 60, "of all clients together")
    parser.add("--rate", 600, "messages per second of all clients together")
    parser.add("--moves", 60)
    parser.add("--move-interval", 1.0, "seconds between two moves")
    parser.add("--outage", 10, "seconds for a killed bookie; twice that for SIGSTOP")
    parser.add("--warm-up", 15, "seconds of load before the first case")
    parser.add("--ack-group-ms", 0, "how long the Java client groups acknowledgements")
    parser.add("--keep", about="a new directory in which data and logs are kept", type=pathlib.Path)
    options = parser.parse_args()
    run_cases(options.stores, lambda store, folder: play(store, options, folder), options.keep)


if __name__ == "__main__":
    main()
