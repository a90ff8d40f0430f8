"""Backlog quotas with the official client: who is kept out, what is evicted, and that everybody comes back."""


import pulsar
import pytest

from hulse import until

NAMESPACE = "/admin/v2/namespaces/public/default/"
TOPIC = "/admin/v2/persistent/public/default/"
LIMIT_SECONDS = 1
SIZE = ("destination_storage", {"limitSize": 10 * 1024})
AGE = ("message_age", {"limitTime": LIMIT_SECONDS})
PRECISE = dict(preciseTimeBasedBacklogQuotaCheck="true")
# Without a look at the messages, those of closed ledgers are as old as that.
LEDGERS = dict(managedLedgerMaxEntriesPerLedger="5", managedLedgerMinLedgerRolloverTimeMinutes="0")


REFUSALS = {
    "producer_request_hold": pulsar.ProducerBlockedQuotaExceededError,
    "producer_exception": pulsar.ProducerBlockedQuotaExceededException,
}


def set_quota(server, quota, policy):
    quota_type, limits = quota
    body = {"limitSize": -1, "limitTime": -1, "policy": policy, **limits}
    assert server.call("POST", f"{NAMESPACE}backlogQuota?backlogQuotaType={quota_type}", body)[0] == 204


def stats(server):
    return server.get(f"{TOPIC}quota/stats")


def number(message):
    return int(message.data().split(b":")[0])


def payload(index):
    return f"{index}:".encode().ljust(1024, b".")


@pytest.mark.parametrize("policy", REFUSALS)
@pytest.mark.parametrize("quota,settings", [(SIZE, {}), (AGE, PRECISE), (AGE, LEDGERS)], ids=["size", "age", "ledgers"])
def test_producers_are_kept_out_until_consumers_have_caught_up(configured, quota, settings, policy):
    server = configured(backlogQuotaCheckIntervalInSeconds="1", **settings)
    # A producer that is about to reconnect just when its operation time-out has passed since its creation never does so: 30 s are far off.
    client, impatient = pulsar.Client(server.url), pulsar.Client(server.url, operation_timeout_seconds=2)
    consumer = client.subscribe("quota", "slow", receiver_queue_size=100)
    producer = client.create_producer("quota", batching_enabled=False, send_timeout_millis=0)
    for index in range(12):
        producer.send(payload(index))
    # With an earlier quota, a check between two of these messages would block the producer before the last one.
    set_quota(server, quota, policy)
    until(lambda: not stats(server)["publishers"], what="the producer to be disconnected")
    with pytest.raises(REFUSALS[policy]):
        impatient.create_producer("quota")
    impatient.close()

    answers = []
    producer.send_async(payload(12), lambda result, _: answers.append(result))
    if policy == "producer_exception":
        until(lambda: answers, what="the message to fail")
        assert answers == [pulsar.Result.ProducerBlockedQuotaExceededException]
    received = []
    for _ in range(12):
        message = consumer.receive(10_000)
        received.append(number(message))
        consumer.acknowledge(message)
    if policy == "producer_exception":
        until(lambda: stats(server)["publishers"], what="the producer to be back")
        producer.send(payload(12))
    # What waited is sent as soon as there is room, once and in order.
    received.append(number(consumer.receive(30_000)))
    assert received == list(range(13))
    if policy == "producer_request_hold":
        until(lambda: answers, what="the receipt")
        assert answers == [pulsar.Result.Ok]
    client.close()


def test_what_is_too_much_is_evicted_from_whoever_is_behind(configured):
    server = configured()
    client = pulsar.Client(server.url)
    slow, fast = (client.subscribe("quota", name, receiver_queue_size=1) for name in ("slow", "fast"))
    producer = client.create_producer("quota", batching_enabled=False)
    for index in range(100):
        producer.send(payload(index))
    for _ in range(95):
        fast.acknowledge(fast.receive(10_000))
    until(lambda: stats(server)["subscriptions"]["fast"]["msgBacklog"] == 5, what="the acknowledgements")
    entry_size = stats(server)["backlogSize"] / 100
    server.get("/admin/v2/brokers/backlog-quota-check", raw=True)
    assert stats(server)["subscriptions"]["slow"]["msgBacklog"] == 100, "there is no quota"

    set_quota(server, ("destination_storage", {"limitSize": 20 * 1024}), "consumer_backlog_eviction")
    until(lambda: stats(server)["backlogQuotaLimitSize"] == 20 * 1024, what="the quota to be in force")
    for _ in range(3):
        server.get("/admin/v2/brokers/backlog-quota-check", raw=True)
    found = stats(server)
    left = found["subscriptions"]["slow"]["msgBacklog"]
    # Down to nine tenths of the limit, and no message more.
    assert (left - 1) * entry_size < 0.9 * 20 * 1024 <= left * entry_size, found["backlogSize"]
    assert found["subscriptions"]["fast"]["msgBacklog"] == 5
    assert len(found["publishers"]) == 1
    slow.close()
    slow = client.subscribe("quota", "slow")
    assert [number(slow.receive(10_000)) for _ in range(left)] == list(range(100 - left, 100))
    metrics = server.get("/metrics/", raw=True)
    topic = 'cluster="standalone",namespace="public/default",topic="persistent://public/default/quota"'
    assert f"pulsar_storage_backlog_quota_limit{{{topic}}} {20 * 1024}\n" in metrics
    assert f'pulsar_storage_backlog_quota_exceeded_evictions_total{{{topic},quota_type="size"}} 1\n' in metrics
    assert server.metric("pulsar_storage_backlog_quota_check_duration_seconds_count") == 4
    client.close()
