"""Rates with the official client: as much passes as the limit says, in messages and in bytes, batches included."""

import http.client
import json
import threading
import time

import pulsar
import pytest

from hulse import until

NAMESPACES = "/admin/v2/namespaces/public/"
# A second, and of 1 KB each, so that limits in bytes come to nearly the same.
RATE = 200
PAYLOAD = b"x" * 1000
SECONDS = 5
# What metadata add to a message that travels alone, at most.
OVERHEAD = 1.06
PUBLISH = {
    "messages": {"publishThrottlingRateInMsg": RATE},
    "bytes": {"publishThrottlingRateInByte": RATE * len(PAYLOAD)},
}
DISPATCH = {
    "messages": {"dispatchThrottlingRateInMsg": RATE, "ratePeriodInSecond": 1},
    "bytes": {"dispatchThrottlingRateInByte": RATE * len(PAYLOAD), "ratePeriodInSecond": 1},
}


def create(server, namespace, policy, limit):
    assert server.call("PUT", NAMESPACES + namespace)[0] == 204
    assert server.call("POST", f"{NAMESPACES}{namespace}/{policy}", limit)[0] == 204


def judge(what, unit, began, times, batch):
    """`times`: when each message came, of somebody who always has more and `began` then. A second's worth may come at once, at the
    beginning and after a pause; what a longer pause could have brought is lost."""
    # Near the end, only the messages that are left can make up for a pause.
    lost = sum(max(0, times[at] - times[at - 1] - min(1, (len(times) - at) / RATE)) for at in range(1, len(times)))
    longest, shortest = times[-1] - began + 1, times[-1] - times[0] + 1 - lost
    print(f"{what}: {len(times)} messages in {shortest:.1f} to {longest:.1f} s")
    assert shortest > SECONDS / 2, what
    # The last batch is still owed.
    assert len(times) <= 1.05 * RATE * longest + batch, what
    least = RATE if unit == "messages" else RATE / OVERHEAD
    assert len(times) >= 0.95 * least * shortest, what


def side_by_side(tasks):
    """Each in a thread of its own."""
    failed = []

    def run(task, arguments):
        try:
            task(*arguments)
        except BaseException as error:
            failed.append(error)

    threads = [threading.Thread(target=run, args=task) for task in tasks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failed:
        raise failed[0]


def producer(client, topic, batch):
    settings = dict(batching_enabled=False)
    if batch > 1:
        settings = dict(batching_enabled=True, batching_max_messages=batch, batching_max_publish_delay_ms=1000)
    return client.create_producer(topic, block_if_queue_full=True, max_pending_messages=500, **settings)


def test_publishing_goes_as_fast_as_it_may(server):
    def publish(unit, batch):
        client = pulsar.Client(server.url)
        sending, times, results = producer(client, f"public/{unit}/t{batch}", batch), [], set()
        began = time.monotonic()

        def answered(result, _):
            times.append(time.monotonic())
            results.add(result)

        while time.monotonic() < began + SECONDS:
            sending.send_async(PAYLOAD, answered)
        # What is still under way takes its time, too.
        sending.flush()
        assert results == {pulsar.Result.Ok}
        judge(f"publishing, {unit}, batches of {batch}", unit, began, times, batch)
        client.close()

    for unit, limit in PUBLISH.items():
        create(server, unit, "publishRate", limit)
    side_by_side([(publish, (unit, batch)) for unit in PUBLISH for batch in (1, 50)])
    waited = server.get("/admin/v2/persistent/public/messages/t1/stats")["publishRateLimitedTimes"]
    assert waited >= 1


@pytest.mark.parametrize("policy", ["dispatchRate", "subscriptionDispatchRate"])
def test_dispatching_goes_as_fast_as_it_may(server, policy):
    def consume(unit, batch):
        client = pulsar.Client(server.url)
        topic = f"public/{unit}/t{batch}"
        client.subscribe(topic, "s").close()
        sending, count, times = producer(client, topic, batch), RATE * (1 + SECONDS), []
        for _ in range(count):
            sending.send_async(PAYLOAD, None)
        sending.flush()
        began = time.monotonic()
        consumer = client.subscribe(topic, "s")
        for _ in range(count):
            consumer.acknowledge(consumer.receive(20_000))
            times.append(time.monotonic())
        judge(f"{policy}, {unit}, batches of {batch}", unit, began, times, batch)
        client.close()

    for unit, limit in DISPATCH.items():
        create(server, unit, policy, limit)
    side_by_side([(consume, (unit, batch)) for unit in DISPATCH for batch in (1, 50)])


@pytest.mark.long
def test_a_resource_group_is_shared_and_a_raised_limit_is_felt_within_a_second(server):
    groups = "/admin/v2/resourcegroups/"
    assert server.call("PUT", groups + "g", {"publishRateInMsgs": RATE})[0] == 204
    for namespace in ("one", "two"):
        assert server.call("PUT", NAMESPACES + namespace)[0] == 204
        assert server.call("POST", f"{NAMESPACES}{namespace}/resourcegroup/g")[0] == 204
    began, times, stopped = time.monotonic(), [], threading.Event()

    def publish(namespace):
        client = pulsar.Client(server.url)
        sending = producer(client, f"public/{namespace}/t", 1)
        while not stopped.is_set():
            sending.send_async(PAYLOAD, lambda *_: times.append(time.monotonic()))
        client.close()

    def watch():
        try:
            time.sleep(1 + SECONDS)
            judge("two namespaces in a group", "messages", began, list(times), 1)
            before = len(times)
            assert server.call("PUT", groups + "g", {"publishRateInMsgs": 1_000_000})[0] == 204
            raised = time.monotonic()
            until(lambda: len(times) - before > 3 * RATE, what="the raised limit to be felt")
            felt = times[before + RATE]
            assert felt - raised < 1, "it takes too long"
        finally:
            stopped.set()

    side_by_side([(publish, ("one",)), (publish, ("two",)), (watch, ())])


@pytest.mark.parametrize("key", ["dispatchThrottlingRateInByte", "dispatchThrottlingRatePerTopicInByte"])
def test_a_rate_of_the_broker_changes_while_it_runs(server, key):
    client, setting = pulsar.Client(server.url), f"/admin/v2/brokers/configuration/{key}"
    consumer, sender = client.subscribe("t", "s"), client.create_producer("t")
    assert server.call("POST", setting + "/1")[0] in (200, 204)
    sender.send(PAYLOAD)
    consumer.receive(20_000)
    sender.send(b"has to wait")
    with pytest.raises(pulsar.Timeout):
        consumer.receive(500)
    assert server.call("DELETE", setting)[0] in (200, 204)
    assert consumer.receive(20_000).data() == b"has to wait"
    client.close()


def test_a_request_that_waits_for_its_rate_ends_with_its_client(server):
    create(server, "slow", "publishRate", {"publishThrottlingRateInMsg": 1})
    topic = "/persistent/public/slow/t"
    assert server.call("PUT", "/admin/v2" + topic)[0] == 204
    publishers = lambda: server.get(f"/admin/v2{topic}/stats")["publishers"]
    connection = http.client.HTTPConnection("127.0.0.1", server.web_port)
    connection.request("POST", "/topics" + topic, json.dumps({"messages": [{"payload": "x"}] * 1000}), {"Content-Type": "application/json"})
    until(publishers, what="its producer")
    connection.close()
    until(lambda: not publishers(), what="its end")
