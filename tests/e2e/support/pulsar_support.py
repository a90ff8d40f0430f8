"""Pulsar's official Python client, as most tests use it."""

import contextlib

import pulsar
from hulse import until


def service_url(*servers):
    """One URL with the addresses of all these servers."""
    return "pulsar://" + ",".join(server.url.removeprefix("pulsar://") for server in servers)


def quiet_client(*servers, **options):
    """A client that logs only errors."""
    return pulsar.Client(service_url(*servers), logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error), **options)


def connected(*servers, **options):
    """A `quiet_client` that is closed at the end of the block."""
    return contextlib.closing(quiet_client(*servers, **options))


def send_each(client, topic, payloads, **options):
    """Waits for each receipt before the next message, and returns the ids. The options are the producer's."""
    producer = client.create_producer(topic, **options)
    ids = [producer.send(payload) for payload in payloads]
    producer.close()
    return ids


def send_all(producer, payloads, seconds=30, is_keyed=False, **fields):
    """Sends all, then waits for their receipts, and returns the ids. With `is_keyed`, each payload is its own key."""
    answers = []
    for payload in payloads:
        key = {"partition_key": payload.decode()} if is_keyed else {}
        producer.send_async(payload, lambda *answer: answers.append(answer), **key, **fields)
    producer.flush()
    # A flush does not wait for callbacks that are already running.
    until(lambda: len(answers) == len(payloads), seconds, "the receipts")
    failures = [result for result, _ in answers if result != pulsar.Result.Ok]
    assert not failures, failures[:3]
    return [message_id for _, message_id in answers]


def read_all(client, topic, **options):
    """The text of every message that the topic has. The options are the reader's."""
    with contextlib.closing(client.create_reader(topic, pulsar.MessageId.earliest, **options)) as reader:
        return [reader.read_next(30_000).data().decode() for _ in iter(reader.has_message_available, False)]
