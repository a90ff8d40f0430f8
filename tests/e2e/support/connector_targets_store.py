"""The servers for the connectors of `store-connectors`."""

import contextlib
import importlib.util
import json
import os
import shutil
import subprocess
import time

import aerospike_mock
import confluent_kafka
import confluent_kafka.admin
import kafka_clients
import languages
from connector_suite import PASSWORD, PATIENCE, Process, SinkTarget, SourceTarget
from harness import E2E
from hulse import free_port, until
from kafka_support import KafkaServer, client_options, result


def row_of(text):
    row = json.loads(text)
    return row["id"], row["n"]


class Redis(SinkTarget):
    connector = "redis"
    options = ()
    bulk_configs = {"batchSize": 1000}

    @classmethod
    def missing(cls):
        return None if shutil.which("redis-server") else "`redis-server`"

    def call(self, *command):
        client = ["redis-cli", "-e", "--no-auth-warning", "-p", self.port, "-a", PASSWORD, *command]
        return subprocess.run(list(map(str, client)), capture_output=True, text=True, check=True).stdout.splitlines()

    def start(self):
        options = ["--bind", "127.0.0.1", "--port", self.port, "--requirepass", PASSWORD, "--dir", self.folder]
        command = ["redis-server", *options, "--appendonly", "yes", "--appendfsync", "always", *self.options]
        self.process = Process(command, self.folder / "redis.log", lambda: self.call("DBSIZE"))

    def configs(self):
        return {"redisHosts": f"127.0.0.1:{self.port}", "redisPassword": PASSWORD, "batchTimeMs": 10}

    def read(self):
        values = "local all = redis.call('KEYS', '*') for i, key in ipairs(all) do all[i] = redis.call('GET', key) end"
        return dict(map(row_of, filter(None, self.call("EVAL", values + " return all", 0))))

    def malformed(self):
        return {"content": b"no key"}


class Mongo:
    """conda-forge's `mongodb`, on the PATH or in HULSE_MONGOD, as a replica set of one."""

    connector = "mongo"
    quick = False
    PROGRAM = os.environ.get("HULSE_MONGOD") or shutil.which("mongod")
    client = None

    @classmethod
    def missing(cls):
        return None if cls.PROGRAM and importlib.util.find_spec("pymongo") else "`mongod` or `pymongo`"

    def connect(self, **login):
        import pymongo

        return pymongo.MongoClient("127.0.0.1", self.port, directConnection=True, w="majority", **login)

    def start(self):
        key, data = self.folder / "key", self.folder / "data"
        is_new = not data.exists()
        if is_new:
            data.mkdir()
            key.write_text("TheMembersOfTheReplicaSetShareThis")
            key.chmod(0o600)
        options = ["--bind_ip", "127.0.0.1", "--port", self.port, "--nounixsocket", "--dbpath", data]
        options += ["--replSet", "r", "--keyFile", key, "--wiredTigerCacheSizeGB", "0.25", "--oplogSize", 200]
        with self.connect(serverSelectionTimeoutMS=500) as guest:
            command = [self.PROGRAM, *options]
            self.process = Process(command, self.folder / "mongod.log", lambda: guest.admin.command("hello"))
            if is_new:
                members = [{"_id": 0, "host": f"127.0.0.1:{self.port}"}]
                guest.admin.command("replSetInitiate", {"_id": "r", "members": members})
            until(lambda: guest.admin.command("hello")["isWritablePrimary"] or time.sleep(0.1), 120, "the election")
            if is_new:
                guest.admin.command("createUser", "hulse", pwd=PASSWORD, roles=["root"])
        self.client = self.connect(username="hulse", password=PASSWORD)
        self.rows = self.client.shop.rows

    def stop(self):
        if self.client:
            self.client.close()
        super().stop()

    def configs(self):
        uri = f"mongodb://hulse:{PASSWORD}@127.0.0.1:{self.port}/?replicaSet=r"
        return {"mongoUri": uri, "database": "shop", "collection": "rows", "batchTimeMs": 100}


class MongoSink(Mongo, SinkTarget):
    bulk_configs = {"batchSize": 1000}

    def prepare(self):
        self.client.shop.create_collection("rows", validator={"n": {"$type": "number"}})

    def configs(self):
        return super().configs() | {"keyIgnore": False}

    def read(self):
        return {row["_id"]: row["n"] for row in self.rows.find()}

    def malformed(self):
        return {"content": b'{"n":"only the server refuses this"}', "partition_key": "bad"}


class MongoSource(Mongo, SourceTarget):
    def write(self, rows):
        from pymongo import ReplaceOne

        self.rows.bulk_write([ReplaceOne({"_id": key}, {"n": n}, upsert=True) for key, n in rows])

    def parse(self, message):
        return json.loads(message.partition_key())["_id"], json.loads(message.data())["fullDocument"]["n"]


class KafkaPort:
    """A second Hulse, which speaks Kafka's protocol."""

    connector = "kafka"
    PARTITIONS = 3
    server = None
    login, security = {}, {}

    def start(self):
        self.server = self.server or KafkaServer(self.folder / "kafka")
        self.bootstrap = self.server.bootstrap
        self.server.start()

    def stop(self):
        if self.server and self.server.process:
            self.server.kill9()

    def options(self, **options):
        return client_options(self.bootstrap, **self.login, **options)

    def prepare(self):
        admin = confluent_kafka.admin.AdminClient(self.options())
        result(admin.create_topics([confluent_kafka.admin.NewTopic("rows", self.PARTITIONS)]))

    def configs(self):
        return {"bootstrapServers": self.bootstrap, "topic": "rows"} | self.security


class ApacheKafka(KafkaPort):
    """Kafka from Maven, with SASL."""

    quick = False
    login = {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": "PLAIN"}
    login |= {"sasl_username": "hulse", "sasl_password": PASSWORD}
    MODULE = f'org.apache.kafka.common.security.plain.PlainLoginModule required username="hulse" password="{PASSWORD}"'
    security = {"securityProtocol": "SASL_PLAINTEXT", "saslJaasConfig": MODULE + ";"}

    @classmethod
    def missing(cls):
        return None if shutil.which("mvn") else "`mvn`"

    def start(self):
        self.bootstrap, settings = f"127.0.0.1:{self.port}", self.folder / "kafka.properties"
        if not settings.exists():
            controller = f"127.0.0.1:{free_port()}"
            values = {
                "process.roles": "broker,controller",
                "node.id": 1,
                "controller.quorum.voters": f"1@{controller}",
                "log.dirs": self.folder / "data",
                "listeners": f"SASL_PLAINTEXT://{self.bootstrap},CONTROLLER://{controller}",
                "advertised.listeners": f"SASL_PLAINTEXT://{self.bootstrap}",
                "controller.listener.names": "CONTROLLER",
                "listener.security.protocol.map": "SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
                "inter.broker.listener.name": "SASL_PLAINTEXT",
                "sasl.enabled.mechanisms": "PLAIN",
                "sasl.mechanism.inter.broker.protocol": "PLAIN",
                "listener.name.sasl_plaintext.plain.sasl.jaas.config": f'{self.MODULE} user_hulse="{PASSWORD}";',
                "transaction.state.log.min.isr": 1,
            }
            for internal in ("offsets.topic", "transaction.state.log"):
                values |= {f"{internal}.replication.factor": 1, f"{internal}.num.partitions": 1}
            kafka_clients.properties(settings, values)
            storage = ["kafka.tools.StorageTool", "format", "--cluster-id", "AAAAAAAAAAAAAAAAAAAAAg"]
            kafka_clients.run(*kafka_clients.java(), *storage, "--config", settings)
        admin = confluent_kafka.admin.AdminClient(self.options() | {"log_level": 0})
        command = [*kafka_clients.java(), "kafka.Kafka", settings]
        self.process = Process(command, self.folder / "kafka.log", lambda: admin.list_topics(timeout=2).brokers)

    def stop(self):
        if self.process:
            self.process.kill()


class KafkaSink(KafkaPort, SinkTarget):
    def records(self):
        options = self.options(group_id="test", enable_partition_eof=True, enable_auto_commit=False)
        with contextlib.closing(confluent_kafka.Consumer(options)) as consumer:
            start = confluent_kafka.OFFSET_BEGINNING
            consumer.assign([confluent_kafka.TopicPartition("rows", index, start) for index in range(self.PARTITIONS)])
            ended = set()
            while len(ended) < self.PARTITIONS:
                record = consumer.poll(PATIENCE)
                if record.error():
                    assert record.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, record.error()
                    ended.add(record.partition())
                else:
                    yield record

    def read(self):
        return dict(row_of(record.value()) for record in self.records())

    def configs(self):
        return super().configs() | {"maxRequestSize": 20_000, "producerConfigProperties": {"compression.type": "lz4"}}

    def malformed(self):
        return {"content": b"too large" * 3000}


class KafkaSource(KafkaPort, SourceTarget):
    def write(self, rows):
        producer, errors = confluent_kafka.Producer(self.options(enable_idempotence=True)), []
        for key, n in rows:
            producer.produce("rows", str(n), key, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(4 * PATIENCE) == 0 and not any(errors), set(errors)

    def parse(self, message):
        return message.partition_key(), int(message.data())


class ApacheKafkaSink(ApacheKafka, KafkaSink):
    pass


class ApacheKafkaSource(ApacheKafka, KafkaSource):
    pass


class Cassandra(SinkTarget):
    """`cassandra-all` from Maven. It creates its first role only after some time, so it asks for no password here."""

    connector = "cassandra"
    quick = False
    cluster = None

    @classmethod
    def missing(cls):
        return None if shutil.which("mvn") and importlib.util.find_spec("cassandra") else "`mvn` or `cassandra-driver`"

    def start(self):
        out, settings = languages.BUILD / "cassandra", self.folder / "cassandra.yaml"
        if not (out / "classpath").exists():
            project = E2E / "cassandra_server"
            languages.build(["mvn", "--quiet", "--batch-mode", f"-Dout={out}", "package"], project)
        if not settings.exists():
            gossip = free_port()
            seeds = {"class_name": "org.apache.cassandra.locator.SimpleSeedProvider"}
            values = {
                "seed_provider": [seeds | {"parameters": [{"seeds": f"127.0.0.1:{gossip}"}]}],
                "listen_address": "127.0.0.1",
                "rpc_address": "127.0.0.1",
                "storage_port": gossip,
                "native_transport_port": self.port,
                "start_native_transport": True,
                "partitioner": "org.apache.cassandra.dht.Murmur3Partitioner",
                "endpoint_snitch": "SimpleSnitch",
                "commitlog_sync": "batch",
                "num_tokens": 1,
                "auto_snapshot": False,
            }
            settings.write_text(json.dumps(values))
            (self.folder / "logback.xml").write_text(
                '<configuration><appender name="out" class="ch.qos.logback.core.ConsoleAppender"><encoder><pattern>'
                '%level %msg%n</pattern></encoder></appender><root level="WARN"><appender-ref ref="out"/></root>'
                "</configuration>"
            )
        class_path = (out / "classpath").read_text().strip()
        [agent] = [jar for jar in class_path.split(":") if "/jamm-" in jar]
        packages = "io lang lang.reflect nio util util.concurrent util.concurrent.atomic".split()
        packages = [f"java.{name}" for name in packages] + ["sun.nio.ch", "jdk.internal.misc", "jdk.internal.ref"]
        options = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in packages]
        options += [f"-Dcassandra.config={settings.as_uri()}", f"-Dcassandra.storagedir={self.folder}"]
        options += ["-Dcassandra-foreground=yes", "-Dcassandra.skip_wait_for_gossip_to_settle=0"]
        options += ["-Dcassandra.ring_delay_ms=0", f"-Dlogback.configurationFile={self.folder / 'logback.xml'}"]
        options += ["-Xmx1g", "-XX:TieredStopAtLevel=1", f"-javaagent:{agent}"]
        command = [languages.java_17(), *options, "-cp", class_path]
        main = "org.apache.cassandra.service.CassandraDaemon"
        self.process = Process([*command, main], self.folder / "cassandra.log", self.connect)

    def connect(self):
        from cassandra.cluster import Cluster

        time.sleep(0.5)
        self.cluster = Cluster(["127.0.0.1"], port=self.port, protocol_version=4)
        self.session = self.cluster.connect()
        self.session.default_timeout = 4 * PATIENCE
        return True

    def stop(self):
        if self.cluster:
            self.cluster.shutdown()
        super().stop()

    def prepare(self):
        self.session.execute(
            "CREATE KEYSPACE shop WITH replication = {'class':'SimpleStrategy','replication_factor':1}"
        )
        self.session.execute("CREATE TABLE shop.rows (id text PRIMARY KEY, n int)")

    def configs(self):
        return {"roots": f"127.0.0.1:{self.port}", "keyspace": "shop", "columnFamily": "rows"}

    def read(self):
        return dict(map(tuple, self.session.execute("SELECT id, n FROM shop.rows")))

    def malformed(self):
        return {"content": b'{"id":"bad","n":"only the server refuses this"}'}


class AerospikeMock(SinkTarget):
    connector = "aerospike"
    login = {}
    node = None

    def __init__(self, folder):
        super().__init__(folder)
        self.records = {}

    def start(self):
        self.node = aerospike_mock.Node(self.port, self.records, bool(self.login))

    def stop(self):
        if self.node:
            self.node.kill()
        self.node = None

    def configs(self):
        place = {"seedHosts": f"127.0.0.1:{self.port}", "keyspace": "test", "keySet": "rows", "columnName": "row"}
        return place | self.login | {"timeoutMs": 20_000, "maxConcurrentRequests": 8}

    def read(self):
        assert {name for name, _ in self.records} <= {"rows"}
        return dict(row_of(bins["row"]) for bins in list(self.records.values()))

    def malformed(self):
        return {"content": b"too large" * 1000, "partition_key": "bad"}


class AerospikeMockWithLogin(AerospikeMock):
    """Each start hashes the password with bcrypt, which takes seconds in a dev build."""

    quick = False
    login = {"userName": "hulse", "password": PASSWORD}


TARGETS = [
    Redis,
    MongoSink,
    MongoSource,
    KafkaSink,
    KafkaSource,
    ApacheKafkaSink,
    ApacheKafkaSource,
    Cassandra,
    AerospikeMock,
    AerospikeMockWithLogin,
]
