"""A steady load of the official client on many topics, and what the tests of load balancing observe of it."""

import collections
import json
import threading
import time

import pulsar
from hulse import until
from pulsar_support import quiet_client

# The load manager measures, reports and decides within seconds instead of minutes.
QUICK = {
    "statsUpdateFrequencyInSecs": 2,
    "loadBalancerReportUpdateMinIntervalMillis": 200,
    "loadBalancerSheddingIntervalMinutes": 0.02,
    "loadBalancerTrafficShedderMinMsgRate": 10,
}


class SteadyLoad(threading.Thread):
    """Publishes numbered messages to each topic at its rate in `rates`, which may be changed at any time."""

    def __init__(self, brokers, topics):
        super().__init__(daemon=True)
        self.client = quiet_client(*brokers, operation_timeout_seconds=120)
        self.rates, self.producers = dict.fromkeys(topics, 0.0), {}
        self.sent, self.confirmed = collections.Counter(), collections.Counter()
        self.failures, self.stopping = [], False
        for topic in topics:
            # Without a subscription nothing would have to be kept.
            self.client.subscribe(topic, "audit").close()
            self.producers[topic] = self.client.create_producer(topic, send_timeout_millis=0, max_pending_messages=0)
        self.start()

    def run(self):
        due, before = collections.Counter(), time.monotonic()
        while not self.stopping:
            time.sleep(0.05)
            now = time.monotonic()
            for topic, rate in list(self.rates.items()):
                due[topic] += rate * (now - before)
                while self.sent[topic] < int(due[topic]):
                    payload = b"%d" % self.sent[topic]
                    self.sent[topic] += 1
                    self.producers[topic].send_async(payload, lambda result, _, at=topic: self.receipt(at, result))
            before = now

    def receipt(self, topic, result):
        if result == pulsar.Result.Ok:
            self.confirmed[topic] += 1
        else:
            self.failures.append((topic, result))

    def goes_on(self, what):
        """Waits until each busy topic has the receipt of a message that was sent after this call."""
        begun = {topic: self.sent[topic] for topic, rate in self.rates.items() if rate > 0}
        until(lambda: all(self.confirmed[topic] > sent for topic, sent in begun.items()), seconds=180, what=what)

    def check(self):
        """Stops, and checks that each topic has all of its messages in order. Returns their number."""
        self.stopping = True
        self.join()
        until(lambda: self.failures or +self.confirmed == +self.sent, seconds=180, what="the last receipts")
        assert self.failures == []
        for topic, sent in self.sent.items():
            reader, expected = self.client.create_reader(topic, pulsar.MessageId.earliest), 0
            while expected < sent:
                number = int(reader.read_next(60_000).data())
                # A message that was in flight when its broker was lost is sent again.
                assert number <= expected, f"{topic}: message {expected} is missing before {number}"
                expected += number == expected
            reader.close()
        self.client.close()
        return self.sent.total()


def create_namespace(broker, namespace, bundles):
    status, reason = broker.call("PUT", f"/admin/v2/namespaces/{namespace}", {"bundles": {"numBundles": bundles}})
    assert status in (200, 204), reason


def topic_of_each_bundle(broker, namespace, count=1):
    """Returns the names of `count` topics for each bundle of the namespace, by the name of the bundle."""
    bundles = broker.get(f"/admin/v2/namespaces/{namespace}/bundles")["numBundles"]
    found, index = collections.defaultdict(list), 0
    while len(found) < bundles or any(len(topics) < count for topics in found.values()):
        topic, index = f"{namespace}/t{index}", index + 1
        hashes = broker.get(f"/lookup/v2/topic/persistent/{topic}/bundle", raw=True).strip('"')
        found[f"{namespace}/{hashes}"].append(topic)
    return {bundle: topics[:count] for bundle, topics in sorted(found.items())}


def owner(broker, topic, query=""):
    """Returns the id of the broker that serves the topic."""
    return broker.get(f"/lookup/v2/topic/persistent/{topic}{query}")["httpUrl"].removeprefix("http://")


def leader(broker):
    status, body = broker.call("GET", "/admin/v2/brokers/leaderBroker")
    return json.loads(body)["brokerId"] if status == 200 else None


def shares(load, brokers):
    """Returns each broker's rate as a multiple of the average, from the owners and the rates that are really sent."""
    sums = {broker.id: 0.0 for broker in brokers}
    for topic, rate in load.rates.items():
        sums[owner(brokers[0], topic)] += rate
    return [len(sums) * rate / sum(sums.values()) for rate in sums.values()]


def logged(broker, message):
    """Returns the fields of the log lines of a Hulse broker that have this message."""
    lines = (json.loads(line) for line in broker.log_text().splitlines() if message in line and line.endswith("}"))
    return [line.get("fields", line) for line in lines]
