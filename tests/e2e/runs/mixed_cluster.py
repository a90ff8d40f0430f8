"""One Java broker and two Hulse brokers, with each kind as the leader in turn.

Bundles must go where the leader says, each leader must move bundles of the other kind of broker, and no message may be
lost when brokers of both kinds are killed under load. Last, Hulse must refuse to join the extensible load manager.
"""

import contextlib
import http.client
import json
import pathlib
import tempfile
import urllib.parse

import cluster
from balancing import QUICK, SteadyLoad, create_namespace, leader, logged, owner, topic_of_each_bundle
from harness import faulty_cluster
from hulse import until
from long_runs import Options
from pulsar_support import quiet_client
from test_java_broker import JavaBroker

PACKAGE = "org.apache.pulsar.broker.loadbalance"

# All brokers share one machine, so its CPU says nothing about any of them.
COMMON = {"loadBalancerCPUResourceWeight": 0, "metadataStoreSessionTimeoutMillis": 15_000}
HULSE = {**COMMON, **QUICK, "loadBalancerReportUpdateMinIntervalMillis": 3000, "loadBalancerSheddingEnabled": "false"}
JAVA = {
    **COMMON,
    "loadBalancerEnabled": "true",
    "loadBalancerLoadSheddingStrategy": f"{PACKAGE}.impl.UniformLoadShedder",
    "loadBalancerSheddingEnabled": "false",
    "maxUnloadPercentage": 0.5,
    "minUnloadMessage": 10,
    "statsUpdateFrequencyInSecs": 2,
    "statsUpdateInitialDelayInSecs": 1,
    "managedLedgerStatsPeriodSeconds": 2,
}
SHEDDING = "/admin/v2/brokers/configuration/loadBalancerSheddingEnabled"


def main():
    parser = Options("soak mixed-cluster", __doc__)
    parser.add("--rate", 20.0, "messages per second on each topic")
    parser.add("--logs", about="keep the data and the logs in this new directory", type=pathlib.Path)
    options = parser.parse_args()
    with contextlib.ExitStack() as cleanup:
        folder = options.logs or pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        running = cleanup.enter_context(faulty_cluster(folder, store=cluster.zookeeper, zkTimeout=30_000))
        java = JavaBroker(folder / "java", settings=JAVA)
        java.id = java.web.removeprefix("http://")
        running.brokers.append(java)
        java.start(running.store)
        ours = [running.broker(**HULSE), running.broker(**HULSE)]
        under_a_java_leader(java, ours, options.rate)
        java.start(running.store)
        under_a_hulse_leader(java, ours, options.rate)
        beside_the_extensible_load_manager(java, ours, running.store)


def under_a_java_leader(java, ours, rate):
    until(lambda: {leader(broker) for broker in [java, *ours]} == {java.id}, what="the Java leader")
    create_namespace(java, "public/java", 12)
    said, repeated = {}, 0
    for index, (bundle, (topic,)) in enumerate(topic_of_each_bundle(ours[0], "public/java").items()):
        decision = decision_of_java(java, topic)
        open_topic([java, *ours][index % 3], topic)
        said[topic] = owner(ours[1], topic)
        # The leader forgets a decision when a load report arrives before the bundle is taken, and then decides again.
        if java.log_text().count(f"considered for assignment of {bundle}") > 1:
            repeated += 1
        else:
            assert said[topic] == decision, f"{bundle} is on {said[topic]}, not on {decision}"
    assert repeated <= 8, "too few decisions could be compared"
    assert set(said.values()) == {broker.id for broker in [java, *ours]}, said
    assert not any(logged(broker, "load balancer placed a bundle") for broker in ours)
    print(f"Java leader: it has placed 12 bundles, and all {12 - repeated} that it decided once are where it said")

    load = SteadyLoad([java, *ours], list(said))
    busy = [topic for topic in said if said[topic] == ours[0].id]
    load.rates = {topic: rate if topic in busy else 1 for topic in said}
    assert java.call("POST", f"{SHEDDING}/true")[0] in (200, 204)
    until(lambda: any(owner(java, topic) != ours[0].id for topic in busy), seconds=300, what="a move by Java")
    assert java.call("POST", f"{SHEDDING}/false")[0] in (200, 204)
    print("Java leader: it has moved a bundle of a Hulse broker because of that broker's load report", flush=True)

    load.rates = dict.fromkeys(said, rate)
    for victim in (ours[1], java):
        kill_an_owner(victim, load, ours[0])
    ours[1].start()
    print(f"Java leader: a Hulse broker and then the leader were killed; {load.check()} messages are all there")


def under_a_hulse_leader(java, ours, rate):
    first, second = ours
    until(lambda: {leader(broker) for broker in [java, *ours]} == {first.id}, what="the Hulse leader")
    create_namespace(first, "public/hulse", 12)
    topics = {bundle: topic for bundle, (topic,) in topic_of_each_bundle(first, "public/hulse").items()}
    for index, topic in enumerate(topics.values()):
        open_topic([java, *ours][index % 3], topic)
    owners = {bundle: owner(java, topic) for bundle, topic in topics.items()}
    said = {line["bundle"]: line["to"] for line in logged(first, "load balancer placed a bundle")}
    assert {bundle: said[bundle] for bundle in topics} == owners
    assert sorted(owners.values()) == sorted(4 * [broker.id for broker in [java, *ours]])
    print("Hulse leader: 12 bundles are where it said, 4 on each broker", flush=True)

    load = SteadyLoad([java, *ours], list(topics.values()))
    of_java = [bundle for bundle in topics if owners[bundle] == java.id]
    load.rates = {topic: rate if bundle in of_java else 1 for bundle, topic in topics.items()}
    assert first.call("POST", f"{SHEDDING}/true")[0] == 200
    until(lambda: logged(first, "load balancer moved a bundle"), seconds=300, what="a move by Hulse")
    assert first.call("POST", f"{SHEDDING}/false")[0] == 200
    move = logged(first, "load balancer moved a bundle")[0]
    assert move["from"] == java.id and owner(java, topics[move["bundle"]]) == move["to"], move
    print(f"Hulse leader: it has moved a bundle of the Java broker: {move['explanation']}", flush=True)

    load.rates = dict.fromkeys(topics.values(), rate)
    for victim in (java, first):
        kill_an_owner(victim, load, second)
    print(f"Hulse leader: the Java broker and then the leader were killed; {load.check()} messages are all there")


def beside_the_extensible_load_manager(java, ours, store):
    ours[1].stop()
    java.settings = {**COMMON, "loadManagerClassName": f"{PACKAGE}.extensions.ExtensibleLoadManagerImpl"}
    java.start(store)
    reason = ours[1].refused()
    assert "its brokers run the extensible load manager" in reason, reason
    print("Hulse refuses to join a cluster with the extensible load manager")


def decision_of_java(java, topic):
    """Asks the Java leader for the topic without following its redirect, so that no other broker takes the bundle."""
    connection = http.client.HTTPConnection(java.id, timeout=120)
    connection.request("GET", f"/lookup/v2/topic/persistent/{topic}")
    response = connection.getresponse()
    body = response.read()
    connection.close()
    assert response.status in (200, 307), body
    url = json.loads(body)["httpUrl"] if response.status == 200 else response.getheader("Location")
    return urllib.parse.urlsplit(url).netloc


def open_topic(broker, topic):
    client = quiet_client(broker)
    client.create_producer(topic).close()
    client.close()


def kill_an_owner(victim, load, survivor):
    load.goes_on("receipts before the kill")
    assert victim.id in {owner(survivor, topic) for topic in load.rates}, "the broker to kill serves none of the load"
    victim.kill9()
    load.goes_on("receipts after the kill")


if __name__ == "__main__":
    main()
