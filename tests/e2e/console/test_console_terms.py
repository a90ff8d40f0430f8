"""The users of each protocol find their own terms in the console. The browser's steps are in tests/console/terms.js."""

import contextlib
import re
import time

import amqp_support as amqp
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import ConfigResource
from console_support import CHECKS, TOPICS, drive
from hulse import until
from kafka_support import consume, kafka, produce, result
from test_authentication import client
from test_console import browse

pytestmark = pytest.mark.long

assert browse and kafka  # Fixtures.


def test_lags_offsets_configs_backlogs_and_queues(browse, kafka):
    server = kafka(groupInitialRebalanceDelayMs=0, statsUpdateFrequencyInSecs=1, **amqp.listening())
    server.create_topic("orders", 9)
    server.create_topic("few", 4)
    assert server.call("PUT", f"{TOPICS}/orders/subscription/archive")[0] == 204
    config = "group=g&name=consumer.session.timeout.ms&value=50000"
    assert server.call("PUT", f"/admin/v2/kafka/configs?tenant=nope&{config}")[0] == 404
    producer = server.producer(batch_num_messages=50)
    for index in range(9):
        produce(producer, "orders", [f"order {index}/{number}" for number in range(1000)], partition=index)
    for number in range(30):
        produce(producer, "few", [f"n{number}"], partition=number % 3)
        # Each gets a publish time of its own.
        time.sleep(0.002)
    with contextlib.ExitStack() as stack:
        billing, silent, connection = (
            stack.enter_context(contextlib.closing(one))
            for one in (
                server.consumer("billing"),
                server.consumer("silent", enable_auto_commit=False, heartbeat_interval_ms=200),
                amqp.connect(server, heartbeat=0, client_properties={"connection_name": "mailer"}),
            )
        )
        billing.commit(offsets=[TopicPartition("orders", 4, 402)], asynchronous=False)
        silent.subscribe(["few"])
        consume(silent, 30)

        def lags():
            return dict(re.findall(r'GROUP_LAG{.*group="(\w+)".*} (\d+)', server.get("/metrics/", raw=True)))

        until(lambda: lags() == {"billing": "8598", "silent": "30"})
        channel = amqp.confirming(connection)
        channel.queue_declare("mails", durable=True)
        for _ in range(3):
            amqp.publish(channel, "mails", b"m")
        channel.basic_qos(prefetch_count=1)
        amqp.Inbox(channel, "mails")
        until(lambda: sum(one["backlogEntries"] > 0 for one in server.get(f"{TOPICS}/orders/history")) >= 2)

        def counted_partitions():
            return sum(part["archive"]["exact"] for part in server.get(f"{TOPICS}/orders/messageBacklogs").values())

        # The broker keeps its counts. It repeats a slow read only after a minute, for which the browser does not wait.
        until(lambda: counted_partitions() == 9, 120)
        admin = server.admin()

        def retention():
            return result(admin.describe_configs([ConfigResource("topic", "orders")]))["retention.ms"].value

        def received():
            _, properties, body = channel.basic_get("invoices", auto_ack=True)
            return body, sorted(properties.headers.items())

        def history():
            # The page counts ages from its first statistics, so the time that these take moves the past forward.
            until(lambda: any(one["ageMs"] >= 8000 for one in server.get(f"{TOPICS}/orders/history")))

        drive(CHECKS / "terms.js", "terms", server, history=history, retention=retention, received=received)

        # The coordinator replays its log, and the member does not join again.
        assert server.call("PUT", "/admin/v2/namespaces/public/__kafka/unload")[0] == 204
        until(lambda: [one["lag"] for one in server.get("/admin/v2/kafka/groups?topic=few")["items"]] == [30])


def test_a_backlog_of_unequal_batches_is_counted_in_messages(configured):
    server = configured(acknowledgmentAtBatchIndexLevelEnabled="true")

    def backlog():
        server.get(f"{TOPICS}/batches/stats")
        # The answer lacks a part that is late.
        parts = server.get(f"{TOPICS}/batches/messageBacklogs").values()
        return [(part["s"]["entries"], part["s"]["messages"], part["s"]["exact"]) for part in parts]

    with contextlib.closing(client(server)) as app:
        producer = app.create_producer("batches", batching_enabled=True, batching_max_publish_delay_ms=60_000)
        assert server.call("PUT", f"{TOPICS}/batches/subscription/s")[0] == 204
        for size in (100, 7, 2, 4):
            for _ in range(size):
                producer.send_async(b"m", lambda *_: None)
            producer.flush()
        producer.close()
        assert server.call("PUT", f"{TOPICS}/batches/unload")[0] == 204
        assert server.get(f"{TOPICS}/batches/messageBacklogs") == {}, "counting loads no topic"
        # The broker gives up a read after a second, and repeats it a minute later.
        until(lambda: backlog() == [(4, 113, True)], 120)
        consumer = app.subscribe("batches", "s", batch_index_ack_enabled=True)
        messages = [consumer.receive(30_000) for _ in range(113)]
        for acknowledged, expected in ((messages[:103], (3, 10, True)), (messages[109:], (2, 7, False))):
            for message in acknowledged:
                consumer.acknowledge(message)
            until(lambda expected=expected: backlog() == [expected], 120)
