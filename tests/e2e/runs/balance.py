"""Three brokers with default settings under a skewed load: how soon, and with how many moves, it is evened out."""

import collections
import subprocess
import time

import cluster
from balancing import QUICK, SteadyLoad, create_namespace, owner, shares, topic_of_each_bundle
from harness import faulty_cluster
from hulse import BINARY
from long_runs import Options, report, run_cases

MAX_SHARE = 1.2
MAX_MOVES = 10
MAX_SECONDS = 300


def main():
    parser = Options("soak balance", __doc__)
    parser.add("--store", "zookeeper", choices=["zookeeper", "etcd"])
    parser.add("--topics", 60)
    parser.add("--bundles", 12)
    parser.add("--rate", 1000.0, "messages per second over all topics")
    parser.add("--quiet-seconds", 600, "how long nothing may move afterwards")
    parser.add("--quick", False, "shorten the intervals of the load manager")
    options = parser.parse_args()
    settings = {"metadataStoreSessionTimeoutMillis": 30_000, **(QUICK if options.quick else {})}

    def play(store, folder):
        with faulty_cluster(folder, 3, getattr(cluster, store), zkTimeout=30_000) as running:
            run([running.broker((3, 2, 2), **settings) for _ in range(3)], options)

    run_cases([options.store], play)


def run(brokers, options):
    entry = brokers[0]
    create_namespace(entry, "public/spread", 12)
    counts = collections.Counter(owner(entry, one) for (one,) in topic_of_each_bundle(entry, "public/spread").values())
    spread = " / ".join(str(counts[broker.id]) for broker in brokers)
    report(f"12 bundles, looked up through one broker: {spread}", max(counts.values()) <= MAX_SHARE * 4)

    create_namespace(entry, "public/skewed", options.bundles)
    topics = [f"public/skewed/t{index}" for index in range(options.topics)]
    load = SteadyLoad([entry], topics)
    # Zipf's law, with the busiest topics on one broker.
    topics.sort(key=lambda topic: owner(entry, topic))
    harmonic = sum(1 / rank for rank in range(1, len(topics) + 1))
    load.rates = {topic: options.rate / rank / harmonic for rank, topic in enumerate(topics, 1)}

    def state():
        counters = ("pulsar_lb_unload_bundle_total", "pulsar_lb_bundles_split_total")
        moves, splits = (int(sum(broker.metric(name) for broker in brokers)) for name in counters)
        return moves, splits, shares(load, brokers)

    began, last, changed_at = time.monotonic(), None, 0.0
    while True:
        now, seconds = state(), time.monotonic() - began
        moves, splits, found = now
        if now != last:
            last, changed_at = now, seconds
            loads = " / ".join(f"{share:.2f}" for share in found)
            print(f"{seconds:4.0f} s: {loads} times the average, after {moves} moves and {splits} splits", flush=True)
        is_balanced = max(found) <= MAX_SHARE
        if changed_at > MAX_SECONDS or not is_balanced and seconds > MAX_SECONDS:
            report(f"the load is not balanced and at rest after {MAX_SECONDS} s", False)
            break
        if is_balanced and seconds - changed_at >= options.quiet_seconds:
            print(f"balanced after {changed_at:.0f} s by {moves} moves; then none for {options.quiet_seconds} s")
            break
        time.sleep(2)
    report(f"{moves} moves; the limit is {MAX_MOVES}", moves <= MAX_MOVES)
    print(flush=True)
    subprocess.run([BINARY, "admin", "--admin-url", entry.web, "brokers", "load"], check=True, timeout=120)
    print(f"\nall {load.check()} messages are stored, in order")


if __name__ == "__main__":
    main()
