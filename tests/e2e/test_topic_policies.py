"""Policies of single topics: brokers share them, and whoever takes a topic over has them."""

import contextlib

import pulsar
import pytest

import cluster
from cluster import Cluster
from hulse import HERE, until

TOPICS = "/admin/v2/persistent/public/default/"
NAMES = [f"t{index}" for index in range(8)]


def ask(brokers, method, path, body=None):
    """The answer of the one that can give it: the others show the way."""
    for broker in brokers:
        answer = broker.call(method, path, body)
        if answer[0] != 307:
            break
    return answer


def room(url, topic):
    """How many of three producers the topic takes."""
    with contextlib.closing(pulsar.Client(url)) as client:
        for count in range(3):
            try:
                client.create_producer(topic)
            except pulsar.ProducerBusy:
                return count
        return 3


@pytest.fixture
def running(tmp_path):
    running = Cluster(tmp_path, cluster.etcd(tmp_path / "etcd"), hosts=[HERE])
    yield running
    running.stop_brokers()
    running.stop()


@pytest.mark.long
def test_brokers_share_the_policies_of_topics(running):
    brokers = one, two = running.broker(), running.broker()
    for index, name in enumerate(NAMES):
        # A broker that is told that it was chosen takes the bundle.
        brokers[index % 2].owner(name + "?authoritative=true")
        assert ask(brokers, "PUT", TOPICS + name)[0] == 204
    assert {one.owner(name) for name in NAMES} == {one.url, two.url}, "both have some"

    for name in NAMES:
        assert ask(brokers, "POST", TOPICS + name + "/maxProducers", 1)[0] == 204
        assert room(one.url, name) == 1, "in force when it is answered"
    keeper = one if one.owner("__change_events") == one.url else two
    other = two if keeper is one else one
    assert ask(brokers, "DELETE", TOPICS + "t0/maxProducers")[0] == 204
    assert room(one.url, "t0") == 3

    # The topic of policies moves, and all others of that broker.
    other.announce("connection lost")
    keeper.stop()
    until(lambda: [room(other.url, name) for name in NAMES] == [3] + [1] * 7, what="the policies at their new owner")
    assert ask([other], "POST", TOPICS + "t0/maxProducers", 2) == (204, "")
    assert room(other.url, "t0") == 2
