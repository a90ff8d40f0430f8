"""Messages that flow while their topic goes from one broker to another."""

import pulsar

from crash import Producer
from hulse import HERE, until


class Flow(Producer):
    """A producer without a pause whose messages are judged in the end."""

    def __init__(self, brokers, topic, name="flow"):
        url = "pulsar://" + ",".join(broker.url.removeprefix("pulsar://") for broker in brokers)
        super().__init__(url, name, True, topic)
        # Without a subscription nothing would have to be kept.
        self.client.subscribe(topic, "audit", initial_position=pulsar.InitialPosition.Earliest).close()
        self.topic = topic
        self.start()

    def goes_on(self, what):
        """Waits for a receipt of a message that was sent after this call."""
        begun = self.sent
        until(lambda: max(self.received, default=-1) >= begun, seconds=60, what=what)

    def check(self, url):
        """Everything with a receipt is there, in order."""
        self.finish()
        assert self.failures == []
        client = pulsar.Client(url)
        reader = client.create_reader(self.topic, pulsar.MessageId.earliest)
        seen = []
        while reader.has_message_available():
            name, index = reader.read_next(20_000).data()[:32].split(b":")[:2]
            if name == self.name_.encode():
                seen.append(int(index))
        client.close()
        first = list(dict.fromkeys(seen))
        assert sorted(self.received - set(seen)) == [], f"lost of {len(self.received)} with a receipt"
        assert first == sorted(first)


def owner_and_successor(brokers, topic, hosts=(HERE, HERE), **settings):
    """Two brokers, the first of which has the topic, and is about to lose its session."""
    one = brokers.broker((3, 3, 2), host=hosts[0], **settings)
    one.announce("metadata|session|register|zookeeper_client|fenced|cannot|bundle|process paused|write failed")
    client = pulsar.Client(one.url)
    client.create_producer(topic).close()
    client.close()
    two = brokers.broker((3, 3, 2), host=hosts[1])
    assert two.owner(topic) == one.url
    return one, two
