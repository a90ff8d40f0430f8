"""Probes for the rows of docs/start/differences.md. Each runs on Pulsar and on Hulse, and states what both answer.

A probe without a row checks a case in which a difference would lose or stall messages.
"""

import base64
import contextlib
import hmac
import itertools
import json
import re
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from socket import create_connection

import wire
from driven_clients import STALL_SECONDS
from harness import E2E
from hulse import until
from pulsar_histories import ClassicTopic, change
from test_authentication import SECRET
from websocket import WebSocket
from wire import field

EXCLUSIVE, SHARED, FAILOVER, KEY_SHARED = range(4)
CLOSE_CONSUMER, REDELIVER, SEEK, ACTIVE_CONSUMER_CHANGE = 16, 20, 28, 31
NEW_TXN, ADD_PARTITION, ADD_SUBSCRIPTION, END_TXN, TC_CONNECT = 50, 52, 54, 56, 62
COMMIT, ABORT = 0, 1
READ_COMPACTED, NON_DURABLE = field(11, 1), field(8, 0)
# A probe of a stall can only wait for silence.
SILENCE_SECONDS = 15
PROBES = []


def probe(row, pulsar, hulse):
    """`row` is the beginning of a row, without its asterisks."""
    return lambda run: PROBES.append((row, run, [pulsar, hulse]))


def same(answer):
    return probe(None, answer, answer)


class Link(wire.Connection):
    """A connection with one producer or consumer."""

    def __init__(self, server):
        super().__init__(server.port, STALL_SECONDS)
        self.sequences, self.positions = itertools.count(), {}

    def ask(self, kind, body):
        self.command(kind, body)
        return self.read()[:2]

    def send(self, payload, metadata=b"", command=b"", sequence=None, time_ms=None):
        """Returns whether the entry is confirmed."""
        sequence = field(2, next(self.sequences) if sequence is None else sequence)
        metadata = field(1, "p") + sequence + field(3, time_ms or int(time.time() * 1000)) + metadata
        block = sized(metadata) + payload
        head = sized(field(1, wire.SEND) + field(wire.SEND, field(1, 1) + sequence + command))
        self.socket.sendall(sized(head + b"\x0e\x01" + struct.pack(">I", wire.crc32c(block)) + block))
        return self.read()[0] == wire.SEND_RECEIPT

    def put(self, words):
        """Publishes each word, with its first letter as the key."""
        for word in words.split():
            assert self.send(word.encode(), field(6, word[0]))

    def put_chunks(self, name, count):
        for index in range(count):
            chunk = field(6, name) + field(26, name) + field(27, count) + field(28, 2 * count) + field(29, index)
            assert self.send(f"{name}{index}".encode(), chunk, field(7, 1))

    def words(self, last="end", seconds=STALL_SECONDS):
        """The payloads of the messages up to `last`, or up to a silence."""
        words = []
        self.socket.settimeout(seconds)
        with contextlib.suppress(TimeoutError):
            while last not in words:
                kind, message, block = self.read()
                if kind == wire.MESSAGE:
                    payload = block[10 + struct.unpack_from(">I", block, 6)[0] :]
                    for word in re.findall(r"\w+", payload.decode()) or ["null"]:
                        words.append(word)
                        self.positions[word] = message[2]
        return " ".join(words)

    def acknowledge(self, word, cumulative=False, transaction=None):
        """Returns whether the acknowledgement is accepted."""
        within = b"" if transaction is None else field(6, transaction) + field(7, 0)
        body = field(1, 1) + field(2, int(cumulative)) + field(3, self.positions[word]) + within + field(8, 9)
        kind, answer = self.ask(wire.ACK, body)
        return kind == wire.ACK_RESPONSE and 4 not in answer


def sized(data):
    return struct.pack(">I", len(data)) + data


class Probed(ClassicTopic):
    """A topic with the subscriptions `a` and `b`, in a namespace of its own."""

    def __init__(self, server, name):
        self.namespace, self.links = f"public/{name}", []
        change(server, "PUT", f"namespaces/{self.namespace}", {"replication_clusters": ["standalone"]})
        super().__init__(server, f"{self.namespace}/t", 0)
        # Pulsar's compaction overlooks what is published while the transaction buffer starts.
        path = f"/admin/v3/transactions/transactionBufferStats/{self.namespace}/t"
        until(lambda: time.sleep(0.2) or server.get(path)["state"] in ("NoSnapshot", "Ready"), STALL_SECONDS)

    def get(self, path):
        return self.server.get(f"/admin/v2/{self.path}{path}")

    def status(self, method, path, body=None):
        return self.server.call(method, f"/admin/v2/{path}", body)[0]

    def set(self, policy, value, method="POST"):
        change(self.server, method, f"namespaces/{self.namespace}/{policy}", value)
        self.unload()

    def link(self):
        self.links.append(Link(self.server))
        return self.links[-1]

    def producer(self, more=b"", name="p"):
        link = self.link()
        link.answer = link.ask(wire.PRODUCER, field(1, self.name) + field(2, 1) + field(3, 1) + field(4, name) + more)
        link.is_admitted = link.answer[0] == wire.PRODUCER_SUCCESS
        return link

    def consumer(self, kind=EXCLUSIVE, more=b"", subscription="a", permits=1000):
        link = self.link()
        body = field(1, self.name) + field(2, subscription) + field(3, kind) + field(4, 1) + field(5, 1) + field(13, 1)
        link.is_admitted = link.ask(wire.SUBSCRIBE, body + more)[0] == wire.SUCCESS
        link.flow(permits)
        return link

    def rest(self, **options):
        """What a new consumer receives before a marker."""
        self.producer(name="marker").put("end")
        return self.consumer(**options).words().removesuffix("end").strip()

    def compact(self):
        super().compact()
        assert self.get("/internalStats")["compactedLedger"]["ledgerId"] >= 0

    def compacted(self):
        return self.rest(more=READ_COMPACTED + NON_DURABLE, subscription="reader")

    def begin(self, subscription="a"):
        self.server.get("/lookup/v2/topic/persistent/pulsar/system/transaction_coordinator_assign-partition-0")
        link = self.link()
        link.ask(TC_CONNECT, field(1, 1) + field(2, 0))
        transaction = link.ask(NEW_TXN, field(1, 2) + field(2, 600_000) + field(3, 0))[1].get(2, 0)
        named = field(1, 3) + field(2, transaction) + field(3, 0)
        assert 4 not in link.ask(ADD_PARTITION, named + field(4, self.name))[1]
        link.ask(ADD_SUBSCRIPTION, named + field(4, field(1, self.name) + field(2, subscription)))
        return transaction

    def end(self, transaction, action):
        _, answer = self.link().ask(END_TXN, field(1, 1) + field(2, transaction) + field(3, 0) + field(4, action))
        assert 4 not in answer

    def upload(self, kind, schema):
        body = {"type": kind, "schema": json.dumps(schema), "properties": {}}
        return self.status("POST", f"schemas/{self.namespace}/t/schema", body) < 300


# Messages and topics


@probe("Broker entry metadata", pulsar=False, hulse=True)
def messages_have_an_index(topic):
    topic.producer().put("a b")
    return topic.status("GET", f"{topic.path}/getMessageIdByIndex?index=1") == 200


@probe("Lookups by time", pulsar="b c", hulse="b c")
def reset_by_publish_time(topic):
    producer = topic.producer()
    for second, word in enumerate([b"a", b"b", b"c"], 1):
        producer.send(word, time_ms=1000 * second)
    topic.admin("POST", "/subscription/a/resetcursor/1500")
    return topic.rest()


@probe("The age of a message", pulsar="", hulse="slow")
def expiry_with_a_slow_producer_clock(topic):
    topic.producer().send(b"slow", time_ms=int(time.time() - 7200) * 1000)
    topic.status("POST", f"{topic.path}/subscription/a/expireMessages/3600")
    # Pulsar answers before it has searched.
    time.sleep(2)
    return topic.rest()


@probe("Deduplication.", pulsar="m0 m1", hulse="m0 m1 m2 m3")
def batch_that_is_partly_stored(topic):
    topic.set("deduplication", True)
    producer = topic.producer()
    for count in (2, 4):
        batch = b"".join(sized(field(3, 2) + field(8, index)) + b"m%d" % index for index in range(count))
        producer.send(batch, field(11, count) + field(24, count - 1), field(3, count) + field(6, count - 1), sequence=0)
    return topic.rest()


@probe("Gaps in sequence ids.", pulsar="m2 m3 m5", hulse="m2 m3 m5 m4")
def id_that_a_batch_has_left_out(topic):
    topic.set("deduplication", True)
    producer = topic.producer()
    batch = b"".join(sized(field(3, 2) + field(8, number)) + b"m%d" % number for number in (2, 3, 5))
    producer.send(batch, field(11, 3) + field(24, 5), field(3, 3) + field(6, 5), sequence=2)
    producer.send(b"m4", sequence=4)
    return topic.rest()


@probe("Compaction keeps", pulsar="x2", hulse="x0 x1 x2")
def compacted_chunks(topic):
    topic.producer().put_chunks("x", 3)
    topic.compact()
    return topic.compacted()


@same("b1")
def compacted_null_value(topic):
    producer = topic.producer()
    producer.put("a1 b1")
    producer.send(b"", field(6, "a") + field(9, 0) + field(25, 1))
    topic.compact()
    return topic.compacted()


@probe("Readers of a compacted topic", pulsar="c1 c2 null b1 end", hulse="c1 c2 null b1 end")
def reader_that_compaction_overtakes(topic):
    producer, reader = topic.producer(), topic.consumer(more=READ_COMPACTED + NON_DURABLE, subscription="r", permits=1)
    producer.put("a1 c1 c2")
    reader.words("a1")
    producer.send(b"", field(6, "a"))
    producer.put("b1")
    topic.compact()
    producer.put("end")
    reader.flow(10)
    return reader.words()


@probe("Durable subscriptions that read compacted", pulsar="a1 b1", hulse="b1")
def acknowledgement_after_a_removed_message(topic):
    topic.producer().put("a1 a2 b1")
    topic.compact()
    consumer = topic.consumer(more=READ_COMPACTED)
    consumer.words("b1")
    consumer.acknowledge("a2")
    topic.unload()
    return topic.rest()


def keep_only_compacted(topic):
    """Leaves the entries 1 and 2, which were published at 2000 and 3000 ms, only in the compacted ledger."""
    producer = topic.producer()
    for second, key in enumerate("aab", 1):
        producer.send(b"%d" % second, field(6, key), time_ms=1000 * second)
    topic.compact()
    for subscription in "ab":
        topic.admin("DELETE", f"/subscription/{subscription}")
    topic.unload()

    def is_trimmed():
        topic.status("POST", f"{topic.path}/trim")
        return topic.get("/internalStats")["numberOfEntries"] == 0

    until(lambda: time.sleep(0.2) or is_trimmed(), STALL_SECONDS, "the trimming")


@same([1, 2])
def id_by_time_in_the_compacted_ledger(topic):
    keep_only_compacted(topic)
    return [topic.get(f"/messageid/{time_ms}")["entryId"] for time_ms in (1, 2500)]


@probe("Messages that only the compacted ledger has", pulsar=[412, 0], hulse=[200, 0])
def examined_compacted_ledger(topic):
    keep_only_compacted(topic)
    return [topic.status("GET", f"{topic.path}/examinemessage"), topic.get("/stats")["storageSize"]]


@probe("Truncating", pulsar=["a1 b1", "a1 b1"], hulse=["", ""])
def truncated_compacted_topic(topic):
    topic.producer().put("a1 b1")
    topic.compact()
    topic.unload()
    topic.admin("DELETE", "/truncate")
    at_once = topic.compacted()
    topic.unload()
    return [at_once, topic.compacted()]


@probe("A negative acknowledgement", pulsar="x2", hulse="x0 x1 x2")
def redelivered_chunk(topic):
    topic.producer().put_chunks("x", 3)
    consumer = topic.consumer(SHARED)
    consumer.words("x2")
    consumer.command(REDELIVER, field(1, 1) + field(2, consumer.positions["x2"]))
    return consumer.words("x2")


def chunks_beyond(topic, limit, kind):
    topic.set(limit, 3)
    topic.producer().put_chunks("x", 5)
    return topic.consumer(kind).words("x4", SILENCE_SECONDS)


@same("x0 x1 x2 x3 x4")
def more_chunks_than_a_consumer_may_hold(topic):
    return chunks_beyond(topic, "maxUnackedMessagesPerConsumer", SHARED)


@same("x0 x1 x2 x3 x4")
def more_chunks_than_a_subscription_may_hold(topic):
    return chunks_beyond(topic, "maxUnackedMessagesPerSubscription", SHARED)


@same("x0 x1 x2 x3 x4")
def more_chunks_than_a_key_shared_subscription_may_hold(topic):
    return chunks_beyond(topic, "maxUnackedMessagesPerSubscription", KEY_SHARED)


@same("end")
def consumer_that_stops_between_chunks(topic):
    producer = topic.producer()
    producer.put_chunks("x", 3)
    producer.put("end")
    topic.consumer(SHARED, permits=1).words("x0")
    return topic.consumer(SHARED).words(seconds=SILENCE_SECONDS)


@probe("A compacted topic", pulsar=True, hulse=False)
def compaction_is_a_subscription(topic):
    topic.producer().put("a")
    topic.compact()
    return "__compaction" in topic.get("/stats")["subscriptions"]


@probe("Exclusive producers", pulsar=[], hulse=["second"])
def fenced_producer_reconnects(topic):
    fencing = field(10, 3)
    first = topic.producer(fencing, "first")
    topic.producer(fencing, "second")
    topic.producer(fencing + field(11, first.answer[1][5]), "first")
    return [one["producerName"] for one in topic.get("/stats")["publishers"]]


@probe("V1 names", pulsar=False, hulse=True)
def v1_name(topic):
    topic.name = "persistent://public/standalone/v1/t"
    return topic.producer().is_admitted


@probe("Limits.", pulsar=True, hulse=False)
def many_partitions(topic):
    return topic.status("PUT", f"non-persistent/{topic.namespace}/many/partitions", 10_001) < 300


# Schemas


def record(name="a", **more):
    return {"type": "record", "name": "R", "fields": [{"name": name, "type": "int", **more}]}


@probe("Avro names", pulsar=[False, True], hulse=[True, True])
def illegal_avro(topic):
    topic.set("schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE", "PUT")
    return [topic.upload("AVRO", schema) for schema in (record("a-b"), record(default="text"))]


@probe("Two `KEY_VALUE` schemas", pulsar=2, hulse=1)
def key_value_versions(topic):
    types = b"".join(field(5, field(1, f"{half}.schema.type") + field(2, "AVRO")) for half in ("key", "value"))
    halves = [sized(json.dumps(record(), indent=indent).encode()) for indent in (1, 2)]
    schemas = [field(1, "s") + field(3, half * 2) + field(4, 15) + types for half in halves]
    return len({topic.producer(field(7, one), f"p{len(one)}").answer[1][4] for one in schemas})


@probe("Under `ALWAYS_INCOMPATIBLE`", pulsar=False, hulse=True)
def consumer_with_the_newest_schema(topic):
    assert topic.upload("AVRO", record())
    topic.set("schemaCompatibilityStrategy", "ALWAYS_INCOMPATIBLE", "PUT")
    return topic.consumer(more=field(12, field(1, "s") + field(3, json.dumps(record())) + field(4, 4))).is_admitted


# Subscriptions and acknowledgements


@probe("Delayed messages", pulsar="now end", hulse="now end")
def delayed_message_after_an_unload(topic):
    producer = topic.producer()
    producer.put("now")
    for word, seconds in ((b"later", 3600), (b"end", 3)):
        producer.send(word, field(19, int(time.time() + seconds) * 1000))
    topic.unload()
    return topic.consumer(SHARED).words()


@probe("Seek.", pulsar=False, hulse=False)
def seek_tells_another_client_where_to_reconnect(topic):
    topic.producer().put("end")
    consumer = topic.consumer()
    consumer.words()
    kind, close = consumer.ask(SEEK, field(1, 1) + field(2, 2) + field(3, consumer.positions["end"]))
    assert kind == CLOSE_CONSUMER
    return 3 in close


@probe("Failover. Among", pulsar=102, hulse=1)
def consumers_that_hear_of_a_new_active_one(topic):
    link = topic.link()
    for number in range(102):
        body = field(1, topic.name) + field(2, "a") + field(3, FAILOVER) + field(4, number) + field(5, number)
        link.command(wire.SUBSCRIBE, body + field(6, f"c{number:03}") + field(7, 1))
        while link.read()[0] != wire.SUCCESS:
            pass
    link.words(seconds=SILENCE_SECONDS)
    topic.consumer(FAILOVER)
    told = 0
    with contextlib.suppress(TimeoutError):
        while link.read()[0] == ACTIVE_CONSUMER_CHANGE:
            told += 1
    return told


@probe("Key_Shared.", pulsar="", hulse="end")
def keys_without_a_consumer(topic):
    topic.producer().put("a " * 100 + "end")
    # The hash of the key `e` is in this range, and that of `a` is not.
    sticky = field(17, field(1, 1) + field(3, field(1, 0) + field(2, 20_000)))
    return topic.consumer(KEY_SHARED, sticky, permits=5).words(seconds=SILENCE_SECONDS)


@probe("Key_Shared.", pulsar="", hulse="a0 a1 a2")
def key_that_moves_between_chunks(topic):
    topic.producer().put_chunks("a", 3)
    first = topic.consumer(KEY_SHARED, permits=1)
    first.words("a0")
    # This consumer takes the lower half of the hashes, with that of the key `a`.
    second = topic.consumer(KEY_SHARED)
    first.flow(10)
    return second.words("a2", SILENCE_SECONDS)


@probe("Subscription expiry", pulsar=False, hulse=True)
def subscription_outlives_a_closed_topic(topic):
    """Checks are a minute apart, so one falls into the second wait."""
    # Pulsar stores the time at which the last consumer has left, and none for a subscription that never had one.
    assert topic.consumer().ask(CLOSE_CONSUMER, field(1, 1) + field(2, 2))[0] == wire.SUCCESS
    topic.set("subscriptionExpirationTime", 2)
    time.sleep(125)
    topic.get("/stats")
    time.sleep(70)
    return "a" in topic.get("/subscriptions")


def exceed_age(topic, policy):
    topic.set("backlogQuota?backlogQuotaType=message_age", {"limitSize": -1, "limitTime": 3600, "policy": policy})
    topic.producer().send(b"old", time_ms=1000)
    for _ in range(3):
        topic.status("GET", "brokers/backlog-quota-check")
        time.sleep(1)


@probe("Backlog age", pulsar=[False, "old"], hulse=[True, "old"])
def eviction_with_a_slow_producer_clock(topic):
    exceed_age(topic, "consumer_backlog_eviction")
    return [0 <= topic.get("/stats")["oldestBacklogMessageAgeSeconds"] < 3600, topic.rest()]


@same(True)
def refusal_with_a_slow_producer_clock(topic):
    exceed_age(topic, "producer_exception")
    return topic.producer(name="next").is_admitted


@probe("Backlog quotas", pulsar=False, hulse=True)
def backlog_of_an_internal_cursor(topic):
    producer = topic.producer()
    producer.put("a")
    topic.compact()
    producer.send(b"x" * 5000)
    for name in "ab":
        topic.admin("DELETE", f"/subscription/{name}")
    topic.set("backlogQuota", {"limitSize": 1000, "limitTime": -1, "policy": "producer_exception"})
    return topic.producer().is_admitted


@probe("New partitions", pulsar="first", hulse="first")
def new_partition(topic):
    grown = ClassicTopic(topic.server, f"{topic.namespace}/grown", 1)
    grown.admin("POST", "/partitions", 2)
    topic.name = f"{grown.name}-partition-1"
    topic.producer().put("first")
    return topic.rest(more=field(13, 0))


@probe("Cluster names", pulsar=True, hulse=False)
def cluster_name_with_a_dot(topic):
    clusters = ["standalone", "a.b"]
    topic.status("PUT", "clusters/a.b", {"serviceUrl": topic.server.web, "brokerServiceUrl": topic.server.url})
    topic.status("PUT", "tenants/dotted", {"allowedClusters": clusters})
    return topic.status("PUT", "namespaces/dotted/n", {"replication_clusters": clusters}) < 300


# Transactions


def send_within(producer, transaction, word):
    return producer.send(word, field(22, transaction) + field(23, 0), field(4, transaction) + field(5, 0))


@probe("A cumulative acknowledgement conflicts", pulsar=True, hulse=False)
def cumulative_acknowledgement_over_a_held_one(topic):
    topic.producer().put("a end")
    consumer = topic.consumer()
    consumer.words()
    assert consumer.acknowledge("a", transaction=topic.begin())
    return consumer.acknowledge("end", cumulative=True, transaction=topic.begin())


def after_an_abort(topic, kind):
    topic.producer().put("a b end")
    consumer, transaction = topic.consumer(kind), topic.begin()
    consumer.words()
    assert consumer.acknowledge("b", transaction=transaction)
    topic.end(transaction, ABORT)
    return consumer.words(seconds=SILENCE_SECONDS)


@probe("A cumulative acknowledgement conflicts", pulsar="a b end", hulse="b")
def abort_on_an_exclusive_subscription(topic):
    return after_an_abort(topic, EXCLUSIVE)


@same("b")
def abort_on_a_shared_subscription(topic):
    return after_an_abort(topic, SHARED)


@probe("A message for a transaction that has ended", pulsar=True, hulse=False)
def message_after_the_commit(topic):
    producer, transaction = topic.producer(), topic.begin()
    assert send_within(producer, transaction, b"a")
    topic.end(transaction, COMMIT)
    return send_within(producer, transaction, b"late")


@probe("`msgBacklog`", pulsar=3, hulse=1)
def backlog_with_an_open_transaction(topic):
    producer = topic.producer()
    producer.put("a")
    assert send_within(producer, topic.begin(), b"b")
    producer.put("c")
    return topic.get("/stats")["subscriptions"]["a"]["msgBacklog"]


@probe("Non-durable subscriptions", pulsar=True, hulse=False)
def reader_in_a_transaction(topic):
    topic.producer().put("end")
    reader = topic.consumer(more=NON_DURABLE, subscription="r")
    reader.words()
    return reader.acknowledge("end", transaction=topic.begin("r"))


# HTTP, REST, WebSockets and authentication


@probe("A request body that is too large", pulsar=400, hulse=413)
def large_request(topic):
    return topic.status("PUT", f"{topic.path}/properties", {"a": "x" * 100_000})


@probe("A [REST publish]", pulsar=[2, 2], hulse=[0, 4])
def rest_publish_to_partitions(topic):
    parts = ClassicTopic(topic.server, f"{topic.namespace}/parts", 2)
    answer = topic.server.call("POST", f"/topics/{parts.path}", {"messages": [{"payload": "a"}] * 4})
    assert answer[0] == 200, answer
    stats = topic.server.get(f"/admin/v2/{parts.path}/partitioned-stats")["partitions"]
    return sorted(one["subscriptions"]["a"]["msgBacklog"] for one in stats.values())


def answer_with_the_first_id(topic, path):
    """Returns how many of four messages arrive."""
    topic.producer().put("a b c d")
    socket, ids = WebSocket(topic.server, f"/ws/v2/{path}receiverQueueSize=1", STALL_SECONDS), []
    with contextlib.closing(socket), contextlib.suppress(TimeoutError):
        while len(ids) < 4:
            ids.append(socket.receive()["messageId"])
            socket.socket.settimeout(SILENCE_SECONDS)
            socket.send({"messageId": ids[0]})
    return len(ids)


@same(4)
def websocket_reader_repeats_a_response(topic):
    return answer_with_the_first_id(topic, f"reader/{topic.path}?messageId=earliest&")


@same(4)
def websocket_consumer_repeats_a_response(topic):
    return answer_with_the_first_id(topic, f"consumer/{topic.path}/a?")


@probe("A WebSocket is closed", pulsar=2, hulse=2)
def websocket_deliveries_before_a_dead_letter(topic):
    letters = ClassicTopic(topic.server, f"{topic.namespace}/letters", 0)
    topic.producer().put("end")
    query = f"subscriptionType=Shared&maxRedeliverCount=1&negativeAckRedeliveryDelay=100&deadLetterTopic={letters.name}"
    socket, count = WebSocket(topic.server, f"/ws/v2/consumer/{topic.path}/a?{query}", SILENCE_SECONDS), 0
    with contextlib.closing(socket), contextlib.suppress(TimeoutError):
        while count < 9:
            socket.send({"type": "negativeAcknowledge", "messageId": socket.receive()["messageId"]})
            count += 1
    topic.name = letters.name
    assert topic.consumer().words() == "end"
    return count


@probe("A JWT without a role", pulsar=True, hulse=False)
def token_without_a_role(topic):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    signed = encode(b'{"alg":"HS256"}') + b"." + encode(b'{"iss":"test"}')
    token = (signed + b"." + encode(hmac.digest(SECRET, signed, "sha256"))).decode()
    link = topic.link()
    link.close()
    link.socket = create_connection(("127.0.0.1", topic.server.port), STALL_SECONDS)
    kind, _ = link.ask(wire.CONNECT, field(1, "p") + field(3, token) + field(4, 21) + field(5, "token"))
    return kind == wire.CONNECTED


def answer_of(server, run):
    topic = Probed(server, run.__name__)
    try:
        return run(topic)
    except Exception as error:
        return error
    finally:
        for link in topic.links:
            link.close()


def check(pulsar, hulse):
    """Prints each probe's answers, and the rows without a probe. Returns whether all answers are the stated ones."""
    page = (E2E / "../../docs/start/differences.md").read_text().replace("*", "")
    failures = 0
    with ThreadPoolExecutor(12) as threads:
        started = [[threads.submit(answer_of, server, run) for server in (pulsar, hulse)] for _, run, _ in PROBES]
        for (row, run, expected), pair in zip(PROBES, started, strict=True):
            answers = [one.result() for one in pair]
            is_right = answers == expected and f"\n- {row or ''}" in page
            failures += not is_right
            verdict = "" if is_right else f"; FAILED: expected {expected}, and the row {row!r}"
            print(f"{run.__name__}: Pulsar {answers[0]!r}, Hulse {answers[1]!r}{verdict}", flush=True)
    probed = tuple(row for row, _, _ in PROBES if row)
    for section in page.split("\n## ")[1:]:
        title, text = section.split("\n\n", 1)
        for row in text.removeprefix("- ").split("\n- "):
            if not row.startswith(probed):
                print(f"not probed: {title}: {row[:70]}")
    print(f"{len(PROBES) - failures} of {len(PROBES)} probes gave the stated answers")
    return not failures
