"""The subjects of the schema registry travel with their records, and an id means one schema in all regions."""

import json

import geo
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from geo import EARLIEST, NAMESPACE, ask, connected, topic
from hulse import free_port, until
from kafka_records_wire import Wire, batch
from pulsar.schema import Integer, JsonSchema, Record, String
from test_authentication import CLASSES, SECRET, token
from test_geo_replication import reason, start

assert start  # A fixture.

ROOT = "/schema-registry/public/geo"
TOPIC = "public/geo/t"
VALUE = SerializationContext("t", MessageField.VALUE)
FOR_EVER = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}


def record(*names, name="Order", kind="long"):
    return json.dumps({"type": "record", "name": name, "fields": [{"name": one, "type": kind} for one in names]})


class Region:
    def __init__(self, start, name, **settings):
        self.port = free_port()
        self.server = start(name, kafkaListeners=f"PLAINTEXT://127.0.0.1:{self.port}", **settings)

    def registry(self):
        """A client with an empty cache."""
        return SchemaRegistryClient({"url": self.server.web + ROOT})

    def register(self, subject, schema, **more):
        status, text = self.server.call("POST", f"{ROOT}/subjects/{subject}/versions", {"schema": schema, **more})
        assert status == 200, text
        return json.loads(text)["id"]

    def send(self, value):
        """The schema has the fields in the order of the value."""
        encoded = AvroSerializer(self.registry(), record(*value))(value, VALUE)
        assert Wire(self.port).produce(TOPIC, batch(encoded))[0] == 0

    def read(self, count):
        until(lambda: Wire(self.port).fetch(TOPIC, 0).end >= count, what=f"{count} records")
        decode = AvroDeserializer(self.registry())
        return [decode(value, VALUE) for _, value in Wire(self.port).read_all(TOPIC)]


def join(*regions):
    links = geo.join([one.server for one in regions], retention_policies=FOR_EVER, deduplicationEnabled=True)
    for one in regions:
        assert one.server.call("PUT", geo.path("t") + "/partitions?createLocalTopicOnly=true", 1)[0] in (204, 409)
    return links


def test_records_decode_after_a_failover_and_after_the_failback(start):
    a, b = Region(start, "a"), Region(start, "b")
    join(a, b)
    first, second = {"order": 1, "cents": 2}, {"cents": 5, "order": 9}
    # The other region is away, so the two cannot agree on anything.
    b.server.stop()
    a.send(first)
    a.server.stop()
    b.server.start()
    b.send(second)
    a.server.start()
    assert (a.read(2), b.read(2)) == ([first, second], [second, first])

    # A schema that is registered while the link is open goes ahead of its record.
    ask(a.server, "PUT", ROOT + "/config", {"compatibility": "NONE"})
    a.send({"other": 3})
    until(lambda: Wire(b.port).fetch(TOPIC, 0).end == 3, what="the third record")
    a.server.kill9()
    assert b.read(3)[2] == {"other": 3}


def test_references_and_subjects_of_records_travel_but_those_of_other_topics_do_not(start):
    a, b = Region(start, "a"), Region(start, "b")
    links = join(a, b)
    for link in links.values():
        link.cut()
    ask(a.server, "PUT", ROOT + "/config", {"compatibility": "NONE"})
    ids = {}
    for region, field in (a, "x"), (b, "y"):
        region.register("Part", record(field, name="Part"))
        references = [{"name": "Part", "subject": "Part", "version": 1}]
        ids[field] = region.register("t-key", record("part", kind="Part"), references=references)
    a.register("local-value", record("z"))
    ask(b.server, "PUT", ROOT + "/mode", {"mode": "READONLY"})
    for link in links.values():
        link.heal()
    for region in a, b:
        ask(region.server, "PUT", geo.path("t") + "/unload")
        assert Wire(region.port).produce(TOPIC, batch(b"wakes the replicator"))[0] == 0
    for region in a, b:
        until(lambda one=region: Wire(one.port).fetch(TOPIC, 0).end == 2, 90, "both records")
        for field, id in ids.items():
            [reference] = region.server.get(f"{ROOT}/schemas/ids/{id}")["references"]
            part = region.server.get(f"{ROOT}/subjects/Part/versions/{reference['version']}/schema")
            assert part["fields"][0]["name"] == field
    assert b.server.get(ROOT + "/subjects") == ["Part", "t-key"]


def test_an_id_from_before_the_replication_that_means_two_schemas_holds_back_the_records(start):
    a, b = Region(start, "a"), Region(start, "b")
    for region, fields in (a, ("order", "cents")), (b, ("cents", "order")):
        ask(region.server, "PUT", NAMESPACE, {"retention_policies": FOR_EVER})
        ask(region.server, "PUT", geo.path("t") + "/partitions", 1)
        assert region.register("t-value", record(*fields)) == 1
    for region, other in (a, b), (b, a):
        geo.register(region.server, other.server)
        ask(region.server, "POST", "/admin/v2/tenants/public", {"allowedClusters": ["a", "b"]})
        ask(region.server, "POST", NAMESPACE + "/replication", ["a", "b"])
    assert Wire(a.port).produce(TOPIC, batch(b"held"))[0] == 0
    reason(a.server, "t-partition-0", "b", "the id 1 of subject `t-value` belongs to another schema there")
    assert Wire(b.port).fetch(TOPIC, 0).end == 0

    for region in a, b:
        ask(region.server, "DELETE", ROOT + "/subjects/t-value")
    a.send({"order": 9, "cents": 5})
    until(lambda: Wire(b.port).fetch(TOPIC, 0).end == 2, what="both records")
    assert AvroDeserializer(b.registry())(Wire(b.port).read_all(TOPIC)[1][1], VALUE) == {"order": 9, "cents": 5}


def test_only_an_admin_of_the_tenant_may_send_subjects(start, tmp_path):
    (tmp_path / "key").write_bytes(SECRET)
    a = Region(start, "a")
    b = start(
        "b",
        headers={"Authorization": f"Bearer {token('admin')}"},
        authenticationEnabled="true",
        authenticationProviders=f"{CLASSES}Token",
        tokenSecretKey=f"file://{tmp_path}/key",
        authorizationEnabled="true",
        superUserRoles="admin",
    )
    a.server.announce("make the replicator's role an admin of the tenant")
    b.announce("denied")
    geo.join([a.server, b], retention_policies=FOR_EVER)
    plugin = "org.apache.pulsar.client.impl.auth.AuthenticationToken"
    geo.register(a.server, b, authenticationPlugin=plugin, authenticationParameters=f"token:{token('east')}")
    ask(b, "POST", NAMESPACE + "/permissions/east", ["produce", "consume"])
    for server in b, a.server:
        assert server.call("PUT", geo.path("t") + "/partitions?createLocalTopicOnly=true", 1)[0] in (204, 409)
    a.send({"order": 1})
    until(lambda: b.get(geo.path("t-partition-0") + "/stats")["msgInCounter"] == 1, what="the record")
    until(lambda: "an admin of the tenant" in a.server.log_text(), what="the warning")
    assert b.get(ROOT + "/subjects") == []

    ask(b, "POST", "/admin/v2/tenants/public", {"allowedClusters": ["a", "b"], "adminRoles": ["east"]})
    ask(a.server, "PUT", geo.path("t") + "/unload")
    a.send({"order": 2})
    until(lambda: b.get(ROOT + "/subjects") == ["t-value"], what="the subject")


class Person(Record):
    name = String()
    age = Integer()


def test_a_subject_that_has_adopted_the_schema_of_a_pulsar_client_does_not_stop_its_messages(start):
    a, b = Region(start, "a"), Region(start, "b")
    join(a, b)
    b.server.stop()
    with connected(a.server) as client:
        client.create_producer(topic("t"), schema=JsonSchema(Person)).send(Person(name="Ada", age=36))
    ask(a.server, "POST", ROOT + "/subjects/t-value/adopt")
    with connected(b.server.start()) as client:
        until(lambda: Wire(b.port).fetch(TOPIC, 0).end == 1, what="the message")
        consumer = client.subscribe(topic("t"), "s", schema=JsonSchema(Person), initial_position=EARLIEST)
        assert consumer.receive(30_000).value().age == 36
    assert Wire(b.port).read_all(TOPIC) == Wire(a.port).read_all(TOPIC)
    assert len(b.server.get("/admin/v2/schemas/public/geo/t/schemas")["getSchemaResponses"]) == 1
