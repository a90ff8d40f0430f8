"""Seeks, readers, what operators do to subscriptions, and the end of a topic, with the official client."""

import bisect
import os
import random
import threading
import time

import pulsar
import pytest

from hulse import until

TOPIC = "/admin/v2/persistent/public/default/"
END = 9223372036854775807
# Many ledgers in a short topic.
LEDGERS = dict(
    managedLedgerMaxEntriesPerLedger="50",
    managedLedgerMinLedgerRolloverTimeMinutes="0",
    acknowledgmentAtBatchIndexLevelEnabled="true",
)


def number_of(message):
    return int(message.data().split(b":")[0])


def id_of(message):
    message_id = message.message_id()
    return {"ledgerId": message_id.ledger_id(), "entryId": message_id.entry_id()}


def publish(client, topic, first, count, batch=1, pause=0.0, size=0):
    """Numbers, `batch` to an entry."""
    options = dict(batching_enabled=batch > 1)
    if batch > 1:
        options.update(batching_max_messages=batch, batching_max_publish_delay_ms=1000)
    producer = client.create_producer(topic, block_if_queue_full=True, **options)
    for begin in range(first, first + count, batch):
        for number in range(begin, min(begin + batch, first + count)):
            producer.send_async(f"{number}:".encode().ljust(size, b"."), lambda *_: None)
        producer.flush()
        if pause:
            time.sleep(pause)
    producer.close()


def read_all(client, topic):
    """Every message, in order."""
    reader = client.create_reader(topic, pulsar.MessageId.earliest)
    messages = []
    while reader.has_message_available():
        messages.append(reader.read_next(10_000))
    reader.close()
    return messages


def receive(consumer, milliseconds):
    """The next message, or none in time."""
    try:
        return consumer.receive(milliseconds)
    except pulsar.Timeout:
        return None


def begins_with(server, subscription, messages, index):
    """Whether the server begins with the entry of a message. Of a consumer that acknowledges nothing, the cursor tells."""
    done = server.get(f"{TOPIC}seeks/internalStats")["cursors"][subscription]["markDeletePosition"]
    done = tuple(int(number) for number in done.split(":"))
    entries = [(message.message_id().ledger_id(), message.message_id().entry_id()) for message in messages[: index + 1]]
    before = [entry for entry in entries if entry < entries[-1]]
    return done < entries[-1] and (not before or before[-1] <= done)


def stats_of(server, topic, subscription):
    return server.get(f"{TOPIC}{topic}/stats")["subscriptions"][subscription]


def has_all_it_takes(server, subscription):
    """The consumer's queue is full, or it has got everything there is."""
    before = stats_of(server, "seeks", subscription)["consumers"][0]["msgOutCounter"]
    time.sleep(0.01)
    stats = stats_of(server, "seeks", subscription)
    sent = stats["consumers"][0]["msgOutCounter"]
    return sent >= 1000 or sent == before and (sent > 0 or stats["msgBacklog"] == 0)


@pytest.mark.long
def test_a_thousand_random_seeks(configured):
    seed = int(os.environ.get("SEED", random.SystemRandom().randrange(1 << 32)))
    print(f"seed {seed}")
    rng = random.Random(seed)
    server = configured(**LEDGERS)
    client = pulsar.Client(server.url)
    hold = client.subscribe("seeks", "hold", initial_position=pulsar.InitialPosition.Earliest)
    hold.close()
    written = rounds = 0
    while written < 12_000 or rounds < 40:
        rounds += 1
        batch = rng.choice([1, 1, 3, 10, 64, 100])
        count = batch * rng.randrange(1, 60)
        publish(client, "seeks", written, count, batch, pause=rng.choice([0, 0, 0.002]), size=rng.choice([10, 100, 1000]))
        written += count
    messages = read_all(client, "seeks")
    assert [number_of(message) for message in messages] == list(range(written))
    times = [message.publish_timestamp() for message in messages]
    assert times == sorted(times), "one after the other"
    ledgers = {message.message_id().ledger_id() for message in messages}
    print(f"{written} messages in {len(ledgers)} ledgers over {times[-1] - times[0]} ms")
    assert len(ledgers) > 5

    alone = [at for at, message in enumerate(messages) if message.message_id().batch_index() < 0]
    # One drops the very message it seeks, one gets it. Their queues take a thousand messages.
    consumers = [
        client.subscribe("seeks", "behind", receiver_queue_size=1000),
        client.subscribe("seeks", "at", receiver_queue_size=1000, start_message_id_inclusive=True),
    ]
    tail = client.create_producer("seeks", batching_enabled=False)
    took, thrown_away = {}, 0
    for turn in range(1000):
        inclusive = rng.randrange(2)
        subscription, consumer = ["behind", "at"][inclusive], consumers[inclusive]
        at = rng.randrange(len(messages))
        first = None
        kind = rng.choice(["id", "id", "time", "time", "earliest", "latest"])
        if kind == "id":
            at = rng.choice([at, rng.choice(alone)])
            # The server begins with the message itself, and the client drops it.
            target, first, expected = messages[at].message_id(), at, at + (1 - inclusive)
            kind = "id in a batch" if target.batch_index() >= 0 else "id"
        elif kind == "time":
            target = rng.choice([times[at], times[at] + 1, rng.randrange(times[0] - 5, times[-1] + 1)])
            expected = bisect.bisect_left(times, target)
        elif kind == "earliest":
            target, expected = pulsar.MessageId.earliest, 0
        else:
            target, expected = pulsar.MessageId.latest, len(messages)
        if rng.randrange(2):
            # The queue fills up again.
            until(lambda: has_all_it_takes(server, subscription), what="a full queue")
        began = time.monotonic()
        consumer.seek(target)
        if expected == len(messages):
            tail.send(f"{len(messages)}:".encode())
        context = f"seed {seed}, turn {turn}, {kind}, inclusive {inclusive}, to {target}"
        message = receive(consumer, 10_000)
        while expected < len(messages) and (message is None or number_of(message) > expected):
            # The official client empties its queue when the thread that seeks hears of the end. If the system lets that thread wait,
            # messages have come meanwhile, all that fit in or some: then it goes on with those behind them.
            assert begins_with(server, subscription, messages, expected if first is None else first), context
            thrown_away += 1
            assert thrown_away < 100, context
            consumer.seek(target)
            message = receive(consumer, 10_000)
        assert message is not None, context
        took.setdefault(kind, []).append((time.monotonic() - began) * 1000)
        assert number_of(message) == expected, context
        if expected == len(messages):
            messages.append(message)
            times.append(message.publish_timestamp())
        for later in range(rng.choice([0, 0, 1, 20])):
            if expected + 1 + later < len(messages):
                assert number_of(consumer.receive(10_000)) == expected + 1 + later, context
    everything = sorted(ms for all_of_kind in took.values() for ms in all_of_kind)
    for kind, all_of_kind in sorted([*took.items(), ("all", everything)]):
        all_of_kind.sort()
        percentiles = " ".join(f"p{p}={all_of_kind[len(all_of_kind) * p // 100]:.1f}" for p in (10, 50, 90, 99))
        print(f"seek to {kind}: n={len(all_of_kind)} ms {percentiles} max={all_of_kind[-1]:.1f}")
    client.close()


def test_readers_begin_anywhere_and_know_what_is_left(configured):
    server = configured(**LEDGERS)
    client = pulsar.Client(server.url)
    hold = client.subscribe("read", "hold")
    publish(client, "read", 0, 20)
    publish(client, "read", 20, 40, batch=10, pause=0.01)
    messages = read_all(client, "read")
    assert [number_of(message) for message in messages] == list(range(60))
    for at in [0, 7, 19, 20, 25, 29, 30, 59]:
        for inclusive in [False, True]:
            reader = client.create_reader("read", messages[at].message_id(), start_message_id_inclusive=inclusive)
            first = at if inclusive else at + 1
            for expected in list(range(first, 60))[:15]:
                assert reader.has_message_available(), (at, inclusive)
                assert number_of(reader.read_next(10_000)) == expected, (at, inclusive)
            if first > 44:
                assert not reader.has_message_available()
            reader.close()
    # From a time, and from the end.
    reader = client.create_reader("read", pulsar.MessageId.earliest)
    reader.seek(messages[30].publish_timestamp())
    assert number_of(reader.read_next(10_000)) == 30
    reader.seek(messages[5].message_id())
    assert number_of(reader.read_next(10_000)) == 6
    end = client.create_reader("read", pulsar.MessageId.latest)
    assert not end.has_message_available()
    publish(client, "read", 60, 1)
    assert end.has_message_available() and number_of(end.read_next(10_000)) == 60
    # A fresh reader at the end reads the last message if it wants it.
    last = client.create_reader("read", pulsar.MessageId.latest, start_message_id_inclusive=True)
    assert last.has_message_available() and number_of(last.read_next(10_000)) == 60
    for open_reader in [reader, end, last]:
        open_reader.close()
    assert list(server.get(f"{TOPIC}read/stats")["subscriptions"]) == ["hold"], "readers leave nothing"
    # Nothing of them is stored either.
    server.stop()
    server.start()
    assert list(server.get(f"{TOPIC}read/stats")["subscriptions"]) == ["hold"]
    hold.close()
    client.close()


def test_a_reader_of_an_empty_topic_waits_and_trimming_takes_what_is_consumed(configured):
    server = configured(managedLedgerMaxEntriesPerLedger="10", managedLedgerMinLedgerRolloverTimeMinutes="0")
    client = pulsar.Client(server.url)
    reader = client.create_reader("bare", pulsar.MessageId.earliest)
    assert not reader.has_message_available()
    assert server.get(f"{TOPIC}bare/lastMessageId")["entryId"] == -1
    consumer = client.subscribe("bare", "sub")
    publish(client, "bare", 0, 50)
    for expected in range(50):
        message = consumer.receive(10_000)
        assert number_of(message) == expected
        consumer.acknowledge(message)
    # The reader holds nothing back, and goes on behind what is gone. Only sealed ledgers go.
    until(lambda: server.get(f"{TOPIC}bare/internalStats")["numberOfEntries"] <= 10, what="trimming")
    stats = server.get(f"{TOPIC}bare/internalStats")
    publish(client, "bare", 50, 5)
    got = []
    while reader.has_message_available():
        got.append(number_of(reader.read_next(10_000)))
    assert got == list(range(got[0], 55)) and len(got) >= 5, (got, stats)
    first = client.create_reader("bare", pulsar.MessageId.earliest)
    assert number_of(first.read_next(10_000)) in range(40, 51)
    client.close()


@pytest.mark.long
def test_many_readers(server):
    client = pulsar.Client(server.url)
    publish(client, "shared", 0, 200)
    readers = [client.create_reader("shared", pulsar.MessageId.earliest, receiver_queue_size=50) for _ in range(100)]
    for reader in readers:
        assert [number_of(reader.read_next(10_000)) for _ in range(200)] == list(range(200))
    publish(client, "shared", 200, 1)
    assert all(number_of(reader.read_next(10_000)) == 200 for reader in readers)
    client.close()
    until(lambda: server.get(f"{TOPIC}shared/stats")["subscriptions"] == {}, what="the readers to be gone")


def test_two_seeks_at_once(server):
    client = pulsar.Client(server.url)
    hold = client.subscribe("both", "hold")
    consumer = client.subscribe("both", "sub", pulsar.ConsumerType.Shared)
    publish(client, "both", 0, 10)
    ids = [hold.receive(10_000).message_id() for _ in range(10)]
    answers = []
    body = {"ledgerId": ids[4].ledger_id(), "entryId": ids[4].entry_id()}
    path = f"{TOPIC}both/subscription/sub/resetcursor"
    threads = [threading.Thread(target=lambda: answers.append(server.call("POST", path, body))) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    codes = [code for code, _ in answers]
    assert 204 in codes and set(codes) <= {204, 412}, answers
    assert all("Failed to fence subscription" in text for code, text in answers if code == 412), answers
    assert number_of(consumer.receive(10_000)) in (0, 4)
    client.close()


def test_operations_over_rest(configured):
    server = configured(**LEDGERS)
    client = pulsar.Client(server.url)
    publish(client, "ops", 0, 10, pause=0.02)
    messages = read_all(client, "ops")
    path = f"{TOPIC}ops/subscription/s"

    def call(method, rest, body=None, code=204, at=path):
        answer = server.call(method, at + rest, body)
        assert answer[0] == code, (method, rest, answer)
        return answer[1]

    def backlog():
        return stats_of(server, "ops", "s")["msgBacklog"]

    # At a message: that one is the first.
    call("PUT", "", {**id_of(messages[3]), "properties": {"team": "blue"}})
    assert backlog() == 7
    assert "already exists" in call("PUT", "", code=409)
    assert server.get(path + "/properties") == {"team": "blue"}
    call("DELETE", "")
    call("DELETE", "", code=404)
    for body, left in [({"ledgerId": -1, "entryId": -1}, 10), ({"ledgerId": END, "entryId": END}, 0), (None, 0)]:
        call("PUT", "", body)
        assert backlog() == left, body
        call("DELETE", "")

    call("PUT", "", {"ledgerId": -1, "entryId": -1})
    assert sorted(server.get(f"{TOPIC}ops/subscriptions")) == ["s"]
    call("POST", "/skip/4")
    assert backlog() == 6
    call("POST", f"/resetcursor/{messages[2].publish_timestamp()}")
    assert backlog() == 8
    call("POST", "/resetcursor", id_of(messages[5]))
    assert backlog() == 5
    call("POST", "/resetcursor", {**id_of(messages[5]), "excluded": True})
    assert backlog() == 4
    call("POST", "/resetcursor/0")
    assert backlog() == 10
    call("POST", "/expireMessages", {**id_of(messages[1]), "partitionIndex": -1})
    assert backlog() == 8
    call("POST", "/expireMessages", {"ledgerId": id_of(messages[1])["ledgerId"], "entryId": 999999}, code=409)
    call("POST", "/expireMessages", {**id_of(messages[1]), "partitionIndex": 2}, code=412)
    call("POST", "/expireMessages/3600")
    assert backlog() == 8
    time.sleep(1.2)
    call("POST", "/expireMessages/1")
    assert backlog() == 0
    assert stats_of(server, "ops", "s")["totalMsgExpired"] == 10
    call("POST", "/expireMessages/1", code=409)
    call("POST", "/resetcursor/0")
    call("POST", "/all_subscription/expireMessages/1", at=f"{TOPIC}ops")
    assert backlog() == 0
    call("POST", "/resetcursor/0")
    analysis = server.call("POST", path + "/analyzeBacklog", {"ledgerId": -1, "entryId": -1})
    assert analysis[0] == 200 and '"entries":10' in analysis[1] and '"aborted":false' in analysis[1], analysis
    call("POST", "/skip_all")
    assert backlog() == 0
    for rest in ["/skip/1", "/skip_all", "/resetcursor/0", "/expireMessages/1"]:
        call("POST", rest, code=404, at=f"{TOPIC}ops/subscription/nobody")
    # A consumer that is connected goes on where it is sent, and keeps the subscription from being deleted.
    consumer = client.subscribe("ops", "s")
    call("DELETE", "", code=412)
    call("POST", "/resetcursor", id_of(messages[8]))
    assert number_of(consumer.receive(10_000)) == 8
    call("DELETE", "?force=true")
    client.close()


def test_single_messages_over_rest(configured):
    server = configured(**LEDGERS)
    client = pulsar.Client(server.url)
    hold = client.subscribe("look", "s")
    producer = client.create_producer(
        "look", producer_name="me", compression_type=pulsar.CompressionType.LZ4, batching_enabled=False
    )
    producer.send(b"0:" + b"x" * 1000, properties={"k": "vä\n"}, partition_key="key", event_timestamp=1_700_000_000_123)
    for number in range(1, 5):
        producer.send(f"{number}:".encode(), properties={"n": str(number)})
        time.sleep(0.01)
    publish(client, "look", 5, 6, batch=3)
    messages = read_all(client, "look")

    def get(rest):
        import urllib.error
        import urllib.request

        try:
            with urllib.request.urlopen(f"{server.web}{TOPIC}look/{rest}", timeout=10) as answer:
                return answer.status, answer.read(), answer.headers
        except urllib.error.HTTPError as error:
            return error.code, error.read(), error.headers

    code, body, headers = get("subscription/s/position/1")
    assert (code, body) == (200, b"0:" + b"x" * 1000), "decompressed"
    first = messages[0].message_id()
    expected = {
        "X-Pulsar-Message-ID": f"{first.ledger_id()}:{first.entry_id()}",
        "X-Pulsar-PROPERTY": '{"k":"v\\u00e4\\n"}',
        "X-Pulsar-producer-name": "me",
        "X-Pulsar-sequence-id": "0",
        "X-Pulsar-partition-key": "key",
        "X-Pulsar-compression": "LZ4",
        "X-Pulsar-uncompressed-size": "1002",
        "X-Pulsar-event-time": "2023-11-14T22:13:20.123Z",
        "X-Pulsar-Is-Encrypted": "false",
        "Content-Type": "application/json",
    }
    assert {name: headers[name] for name in expected} == expected
    assert "X-Pulsar-PROPERTY" in headers.keys(), "letter by letter: the Java tools want it so"
    assert "X-Pulsar-publish-time" in headers and "X-Pulsar-num-batch-message" not in headers
    code, body, headers = get("subscription/s/position/6")
    assert (code, headers["X-Pulsar-num-batch-message"]) == (200, "3")
    assert get("subscription/s/position/8")[0] == 404
    hold.acknowledge(hold.receive(10_000))
    until(lambda: get("subscription/s/position/1")[1] == b"1:", what="the acknowledgement")
    second = messages[2].message_id()
    assert get(f"ledger/{second.ledger_id()}/entry/{second.entry_id()}")[1] == b"2:"
    assert get(f"ledger/{second.ledger_id()}/entry/999")[0] == 404
    assert get(f"ledger/{second.ledger_id() + 999}/entry/0")[0] == 404
    assert get("examinemessage?initialPosition=earliest&messagePosition=3")[1] == b"2:"
    assert get("examinemessage?initialPosition=latest&messagePosition=4")[1] == b"3:"
    assert get("examinemessage?initialPosition=earliest&messagePosition=99")[0] == 404
    at = server.get(f"{TOPIC}look/messageid/{messages[3].publish_timestamp()}")
    third = messages[3].message_id()
    assert (at["ledgerId"], at["entryId"], at["partitionIndex"]) == (third.ledger_id(), third.entry_id(), -1)
    last, tail = server.get(f"{TOPIC}look/lastMessageId"), messages[-1].message_id()
    assert (last["ledgerId"], last["entryId"], last["batchIndex"]) == (tail.ledger_id(), tail.entry_id(), 2)
    info = server.get(f"{TOPIC}look/internal-info")
    assert info["ledgers"][0]["ledgerId"] == first.ledger_id() and "s" in info["cursors"]
    client.close()


def test_the_end_of_a_topic(server):
    client = pulsar.Client(server.url)
    consumer = client.subscribe("ended", "s")
    producer = client.create_producer("ended", batching_enabled=False)
    for number in range(3):
        producer.send(f"{number}:".encode())
    code, text = server.call("POST", f"{TOPIC}ended/terminate")
    assert code == 200 and '"entryId":2' in text, text
    with pytest.raises(pulsar.PulsarException):
        producer.send(b"more")
    with pytest.raises(pulsar.TopicTerminated):
        client.create_producer("ended")
    assert server.call("POST", f"{TOPIC}ended/terminate") == (code, text), "for good"
    server.stop()
    server.start()
    assert server.get(f"{TOPIC}ended/internalStats")["state"] == "Terminated"
    client.close()
    client = pulsar.Client(server.url)
    with pytest.raises(pulsar.TopicTerminated):
        client.create_producer("ended")
    consumer = client.subscribe("ended", "s")
    assert [number_of(consumer.receive(10_000)) for _ in range(3)] == [0, 1, 2]
    assert server.call("POST", f"{TOPIC}missing/terminate")[0] == 404
    client.close()
