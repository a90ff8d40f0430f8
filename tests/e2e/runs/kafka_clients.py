"""Runs Kafka's own clients, tools and applications against a standalone or three nodes. Fails if any part does."""

import collections
import contextlib
import functools
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import urllib.request
from collections.abc import Callable, Iterator

import confluent_kafka
import confluent_kafka.admin
import languages
from harness import E2E
from hulse import BINARY, Server, free_port, until
from kafka_records_wire import Wire
from kafka_support import SECONDS, KafkaServer, client_options, produce, result
from long_runs import Options
from nodes import AFTER_A_FAULT, running_nodes

OLD, NEW, TOOLS = "2.8.2", "4.4.0", "4.0.0"
SERVERS = TOOLS, NEW
FAUST = "faust-streaming==0.15.3"
QUIX = "quixstreams==3.28.1"
SASL = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
PLAIN_LOGIN = "org.apache.kafka.common.security.plain.PlainLoginModule"
TEN_RECORDS = [f"{number} value{number}" for number in range(10)]
# For hangs: a JVM may have to start, and wait for the session of its predecessor to end.
JVM_SECONDS = 300


def java(version: str = TOOLS) -> list[str]:
    """Fetches the client of a version, or for `SERVERS` all of Kafka, and returns how to start Java with it."""
    out = languages.BUILD / f"kafka-{version}"
    profile = ["-Peverything"] if version in SERVERS else []
    complete = out / ("complete-server" if profile else "complete")
    if not complete.exists():
        languages.build(
            ["mvn", "--quiet", "--batch-mode", f"-Dout={out}", f"-Dkafka.version={version}", *profile, "package"],
            E2E / "kafka_java",
        )
        complete.touch()
    return [
        "java",
        "-Xmx1g",
        "-XX:TieredStopAtLevel=1",
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
        "-cp",
        f"{out / 'lib'}/*",
    ]


def run(*command: object, stdin: str = "") -> str:
    done = subprocess.run(
        [str(word) for word in command], input=stdin, capture_output=True, text=True, timeout=JVM_SECONDS
    )
    assert done.returncode == 0, f"{command[-8:]} failed:\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


@contextlib.contextmanager
def running(log: pathlib.Path, *command: object) -> Iterator[int]:
    """Runs a process for the time of the block, and ends it with kill -9. Yields its id."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            [str(word) for word in command], stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=log.parent
        )
    try:
        yield process.pid
    except Exception:
        print(log.read_text(errors="replace")[-6000:])
        raise
    finally:
        process.kill()
        process.wait()


def properties(path: pathlib.Path, values: dict[str, object]) -> pathlib.Path:
    path.write_text("".join(f"{key}={value}\n" for key, value in values.items()))
    return path


def eventually(condition: Callable[[], object], what: str) -> None:
    """Like `until`, for a condition that fails while a JVM starts."""

    def attempt() -> object:
        time.sleep(0.5)
        with contextlib.suppress(OSError, confluent_kafka.KafkaException):
            return condition()
        return None

    until(attempt, seconds=JVM_SECONDS, what=what)


@contextlib.contextmanager
def apache_kafka(folder: pathlib.Path, more: dict[str, object], **login: str) -> Iterator[str]:
    """Runs one node of Apache Kafka with further settings, and yields its address."""
    with apache_kafka_process(folder, java(), more, login) as (address, _):
        yield address


@contextlib.contextmanager
def apache_kafka_process(
    folder: pathlib.Path, jvm: list[str], more: dict[str, object], login: dict[str, str]
) -> Iterator[tuple[str, int]]:
    """The same with a given command for Java. Yields the process id too."""
    source, settings = format_kafka(folder, jvm, more, login.get("security.protocol", "PLAINTEXT"))
    with running(folder / "kafka.log", *jvm, "kafka.Kafka", settings) as pid:
        admin = confluent_kafka.admin.AdminClient(client_options(source, **login))
        eventually(lambda: admin.list_topics(timeout=2).brokers, "Kafka")
        yield source, pid


def format_kafka(
    folder: pathlib.Path, jvm: list[str], more: dict[str, object], protocol: str
) -> tuple[str, pathlib.Path]:
    """Prepares the storage of one node, and returns its address and its file of settings."""
    source, controller = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    settings = properties(
        folder / "kafka.properties",
        {
            "process.roles": "broker,controller",
            "node.id": 1,
            "controller.quorum.voters": f"1@{controller}",
            "log.dirs": folder / "kafka",
            "listeners": f"CLIENTS://{source},CONTROLLER://{controller}",
            "advertised.listeners": f"CLIENTS://{source}",
            "listener.security.protocol.map": f"CLIENTS:{protocol},CONTROLLER:PLAINTEXT",
            "inter.broker.listener.name": "CLIENTS",
            "controller.listener.names": "CONTROLLER",
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 1,
            "transaction.state.log.replication.factor": 1,
            "transaction.state.log.min.isr": 1,
            "transaction.state.log.num.partitions": 1,
        }
        | more,
    )
    run(*jvm, "kafka.tools.StorageTool", "format", "--cluster-id", "AAAAAAAAAAAAAAAAAAAAAg", "--config", settings)
    return source, settings


def python_clients(server: KafkaServer, folder: pathlib.Path) -> None:
    run(
        sys.executable,
        "-m",
        "pytest",
        "-q",
        f"--basetemp={folder / 'pytest'}",
        E2E / "protocols/test_kafka.py",
        "-k",
        "librdkafka_and_kafka_python",
    )


def java_clients(server: KafkaServer, folder: pathlib.Path) -> None:
    for version, protocol in ((OLD, "classic"), (NEW, "classic"), (NEW, "consumer")):
        printed = run(
            *java(version),
            E2E / "kafka_java/TenRecords.java",
            server.bootstrap,
            f"java-{version}-{protocol}",
            protocol,
        )
        assert printed.splitlines() == TEN_RECORDS, printed


def franz_go(server: KafkaServer, folder: pathlib.Path) -> None:
    languages.build(["go", "build", "-o", str(languages.BUILD / "kafka-go"), "."], E2E / "kafka_go")
    printed = run(languages.BUILD / "kafka-go", server.bootstrap, "franz")
    assert printed.splitlines() == TEN_RECORDS, printed


def check_tool(bootstrap: str, tool: str, arguments: str, *expected: str, stdin: str = "") -> str:
    main = tool if tool.startswith("kafka.") else f"org.apache.kafka.tools.{tool}"
    printed = run(*java(), main, "--bootstrap-server", bootstrap, *arguments.split(), stdin=stdin)
    assert all(part in " ".join(printed.split()) for part in expected), (
        f"{tool} {arguments}: expected {expected} in\n{printed}"
    )
    return printed


def tools_on_nodes(server: KafkaServer, folder: pathlib.Path) -> None:
    """Kafka's tools see three healthy nodes, and then that one of them is missing."""
    with running_nodes(folder) as nodes:
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        for address in addresses:
            nodes.add(kafkaListeners=f"PLAINTEXT://{address}").start()
        check = functools.partial(check_tool, addresses[0])
        admin = confluent_kafka.admin.AdminClient(client_options(addresses[0]))
        for name, config in ("plain", {}), ("strict", {"min.insync.replicas": "3"}):
            result(admin.create_topics([confluent_kafka.admin.NewTopic(name, 1, 3, config=config)]))
        check("kafka.admin.ConfigCommand", "--alter --topic plain --add-config min.insync.replicas=1", "Completed")
        check("kafka.admin.ConfigCommand", "--describe --topic plain", "min.insync.replicas=1 sensitive")
        check("TopicCommand", "--describe --topic plain", "ReplicationFactor: 3", "min.insync.replicas=1")
        check("FeatureCommand", "describe", "metadata.version", "FinalizedVersionLevel: 4.0-IV3")
        assert check("TopicCommand", "--describe --under-min-isr-partitions --under-replicated-partitions") == ""
        nodes.announce(AFTER_A_FAULT)
        nodes.all[2].stop()
        eventually(lambda: len(admin.list_topics(timeout=5).topics["strict"].partitions[0].isrs) == 2, "the loss")
        assert "plain" not in check("TopicCommand", "--describe --under-min-isr-partitions", "Topic: strict")


def tools(server: KafkaServer, folder: pathlib.Path) -> None:
    check = functools.partial(check_tool, server.bootstrap)
    check(
        "TopicCommand",
        "--create --topic t --partitions 1 --replication-factor 3 --config retention.ms=600000",
        "Created topic t",
    )
    check("ConsoleProducer", "--topic t", stdin="a\nb\nc\n")
    check("consumer.ConsoleConsumer", "--topic t --group g --from-beginning --max-messages 2", "a b")
    check("TopicCommand", "--alter --topic t --partitions 2")
    check("kafka.admin.ConfigCommand", "--alter --topic t --add-config segment.ms=5000", "Completed")
    check("TopicCommand", "--describe --topic t", "PartitionCount: 2", "retention.ms=600000", "segment.ms=5000")
    check("kafka.admin.ConfigCommand", "--describe --broker 0 --all", "num.partitions=1")
    check("GetOffsetShell", "--topic t", "t:0:3 t:1:0")
    check("consumer.group.ConsumerGroupCommand", "--describe --group g", "g t 0 2 3 1")
    check(
        "consumer.group.ConsumerGroupCommand", "--reset-offsets --to-earliest --topic t --group g --execute", "g t 0 0"
    )
    check("consumer.group.ConsumerGroupCommand", "--delete --group g", "successful")
    check("LogDirsCommand", "--describe --topic-list t", '"partition":"t-0"')
    check("LeaderElectionCommand", "--election-type preferred --topic t --partition 0", "t-0")
    versions = check("BrokerApiVersionsCommand", "", "Produce(0): 0 to")
    used = [0, 1, 2, 3, 8, 9, 10, 11, 12, 13, 14, 18, 22, 24, 25, 26, 28, 68]
    assert [key for key in used if f"({key}): UNSUPPORTED" in versions] == [], versions
    check("TopicCommand", "--delete --topic t")
    assert "t" not in check("TopicCommand", "--list").split()


def connect(server: KafkaServer, folder: pathlib.Path) -> None:
    """A distributed worker copies a file to a topic. After kill -9 it finds its connector and its position again."""
    port, source = free_port(), folder / "lines"
    worker = properties(
        folder / "connect.properties",
        {
            "bootstrap.servers": server.bootstrap,
            "group.id": "connect",
            "listeners": f"http://127.0.0.1:{port}",
            "key.converter": "org.apache.kafka.connect.storage.StringConverter",
            "value.converter": "org.apache.kafka.connect.storage.StringConverter",
            "config.storage.topic": "connect-configs",
            "offset.storage.topic": "connect-offsets",
            "status.storage.topic": "connect-status",
            "exactly.once.source.support": "enabled",
            "plugin.discovery": "service_load",
            "scheduled.rebalance.max.delay.ms": 0,
        },
    )
    command = [*java(), "org.apache.kafka.connect.cli.ConnectDistributed", worker]
    connector = {
        "connector.class": "org.apache.kafka.connect.file.FileStreamSourceConnector",
        "file": str(source),
        "topic": "lines",
    }
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/connectors/file/config",
        json.dumps(connector).encode(),
        {"Content-Type": "application/json"},
        method="PUT",
    )
    server.create_topic("lines")
    with contextlib.closing(server.consumer("lines")) as consumer:
        consumer.subscribe(["lines"])
        read: list[bytes] = []

        def has_read(count: int) -> bool:
            read.extend(message.value() for message in consumer.consume(100, 0.1))
            return len(read) >= count

        source.write_text("1\n2\n")
        with running(folder / "connect.log", *command):
            eventually(lambda: urllib.request.urlopen(request, timeout=SECONDS).read(), "the worker")
            eventually(lambda: has_read(2), "the first lines")
        with source.open("a") as more:
            more.write("3\n")
        with running(folder / "connect.log", *command):
            eventually(lambda: has_read(3), "the line after the restart")
    assert read == [b"1", b"2", b"3"], read


def require_tokens(server: KafkaServer, folder: pathlib.Path, roles: list[str]) -> dict[str, str]:
    """Turns authorization on for the next start. Returns the SASL passwords of the roles and of the superuser admin."""
    run(BINARY, "tokens", "create-secret-key", "--output", folder / "key")
    key = f"file://{folder / 'key'}"
    create = [BINARY, "tokens", "create", "--secret-key", key, "--subject"]
    tokens = {role: run(*create, role).strip() for role in ["admin", *roles]}
    server.headers = {"Authorization": f"Bearer {tokens['admin']}"}
    server.settings |= {
        "kafkaListeners": f"SASL_PLAINTEXT://{server.bootstrap}",
        "authenticationEnabled": "true",
        "authenticationProviders": "org.apache.pulsar.broker.authentication.AuthenticationProviderToken",
        "tokenSecretKey": key,
        "authorizationEnabled": "true",
        "superUserRoles": "admin",
    }
    return {role: f"token:{token}" for role, token in tokens.items()}


def compact_now(server: Server, partitions: list[str]) -> list[str]:
    """Returns the REST paths of the partitions once they are compacted."""
    paths = [f"/admin/v2/persistent/public/default/{partition}" for partition in partitions]
    assert {server.call("PUT", f"{path}/compaction")[0] for path in paths} == {204}
    until(lambda: {server.get(f"{path}/compaction")["status"] for path in paths} == {"SUCCESS"}, what="the compaction")
    return paths


def compact_and_crash(server: KafkaServer, partitions: int) -> None:
    """Compacts the changelog of the application `count`, and restarts the server with kill -9."""
    paths = compact_now(server, [f"count-counts-changelog-partition-{one}" for one in range(partitions)])
    assert any(server.get(f"{path}/internalStats")["compactedLedger"]["entries"] > 0 for path in paths)
    server.kill9()
    server.start()


def streams(server: KafkaServer, folder: pathlib.Path) -> None:
    """Counts words with exactly_once_v2, as a role that has only the ACLs of the manual. The application is killed at
    work, and restores its state from the compacted changelog."""
    server.create_topic("words", 3)
    server.create_topic("counts")
    server.stop()
    passwords = require_tokens(server, folder, ["app"])
    server.start()
    for role, password in passwords.items():
        login = f'{PLAIN_LOGIN} required username="public" password="{password}";'
        properties(folder / role, {**SASL, "sasl.jaas.config": login})
    tool = [*java(), "org.apache.kafka.tools.AclCommand", "--bootstrap-server", server.bootstrap]
    for rule in (
        "Read --topic words",
        "Write --topic counts",
        "All --resource-pattern-type prefixed --topic count- --transactional-id count- --group count",
    ):
        run(
            *tool, "--command-config", folder / "admin", *f"--add --allow-principal User:app --operation {rule}".split()
        )
    admin = SASL | {"sasl.username": "public", "sasl.password": passwords["admin"]}
    words, producer = [b"word%d" % (number % 7) for number in range(3000)], server.producer(**admin)
    counts: dict[bytes, int] = {}
    with contextlib.closing(server.consumer("check", isolation_level="read_committed", **admin)) as consumer:
        consumer.subscribe(["counts"])

        def has_counted(total: int) -> bool:
            counts.update((message.key(), int(message.value())) for message in consumer.consume(1000, 0.1))
            return sum(counts.values()) >= total

        command = [*java(), E2E / "kafka_java/StreamsCount.java", server.bootstrap]
        with running(folder / "streams.log", *command, folder / "state1", folder / "app"):
            for total in (500, 1000):
                produce(producer, "words", words[total - 500 : total])
                eventually(functools.partial(has_counted, total), "the first counts")
            produce(producer, "words", words[1000:2000])
        compact_and_crash(server, 3)
        with running(folder / "streams.log", *command, folder / "state2", folder / "app"):
            produce(producer, "words", words[2000:])
            eventually(lambda: has_counted(len(words)), "all counts")
    assert counts == collections.Counter(words), counts


def count_on_nodes(folder: pathlib.Path, *application: object) -> None:
    """An application counts words exactly once through a rolling restart and a kill -9 of each of three nodes. It is
    then killed, and restores its state from the compacted changelog. It gets the brokers and a state directory."""
    with running_nodes(folder) as nodes, contextlib.ExitStack() as cleanup:
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        for address in addresses:
            nodes.add(kafkaListeners=f"PLAINTEXT://{address}", transactionCoordinatorEnabled="true").start()
        nodes.announce(AFTER_A_FAULT)
        bootstrap = ",".join(addresses)
        admin = confluent_kafka.admin.AdminClient(client_options(bootstrap))
        for name in ("words", "counts"):
            result(admin.create_topics([confluent_kafka.admin.NewTopic(name, 3)]))
        producer = confluent_kafka.Producer(client_options(bootstrap, enable_idempotence=True))
        consumer = confluent_kafka.Consumer(client_options(bootstrap, group_id="check", enable_auto_commit=False))
        cleanup.callback(consumer.close)
        consumer.assign([confluent_kafka.TopicPartition("counts", partition, 0) for partition in range(3)])
        sent: collections.Counter[bytes] = collections.Counter()
        counts: dict[bytes, int] = {}

        def send_words(stop: threading.Event) -> None:
            while True:
                for word in (b"word%d" % number for number in range(7)):
                    producer.produce("words", word, word)
                    sent[word] += 1
                if stop.wait(0.2):
                    return

        def has_counted() -> bool:
            for message in consumer.consume(10_000, 0.1):
                assert not message.error(), message.error()
                assert int(message.value()) > counts.get(message.key(), 0), (message.key(), message.value(), counts)
                counts[message.key()] = int(message.value())
            return sum(counts.values()) >= sent.total()

        def count_during(what: str, *steps: Callable[[], object]) -> None:
            sender = threading.Thread(target=send_words, args=(stop := threading.Event(),), daemon=True)
            sender.start()
            for step in steps:
                # The application must be at work, and clients must have time to notice that a node is away.
                time.sleep(2)
                step()
            stop.set()
            sender.join()
            assert producer.flush(JVM_SECONDS) == 0
            eventually(has_counted, f"the counts after {what}")
            assert counts == sent, (counts, sent)
            print(f"{sent.total()} words are counted after {what}", flush=True)

        with running(folder / "application.log", *application, bootstrap, folder / "state1"):
            count_during("the start")
            for node in nodes.all:
                count_during(f"a restart of {node.id}", node.stop, node.start)
            for node in nodes.all:
                count_during(f"a kill of {node.id}", node.kill9, node.start)
        (changelog,) = [one for name, one in admin.list_topics(timeout=SECONDS).topics.items() if "changelog" in name]
        owners = {one.id: addresses.index(f"{one.host}:{one.port}") for one in admin.list_topics().brokers.values()}
        for index, partition in changelog.partitions.items():
            compact_now(nodes.all[owners[partition.leader]], [f"{changelog.topic}-partition-{index}"])
        with running(folder / "restored.log", *application, bootstrap, folder / "state2"):
            count_during("the restore")


def streams_on_nodes(_: KafkaServer, folder: pathlib.Path) -> None:
    count_on_nodes(folder, *java(), E2E / "kafka_java/StreamsCount.java")


def quix_on_nodes(_: KafkaServer, folder: pathlib.Path) -> None:
    count_on_nodes(folder, python_with(QUIX), E2E / "kafka_quix/count.py")


def python_with(*packages: str) -> pathlib.Path:
    """Returns the interpreter of a virtual environment with these packages."""
    home = pathlib.Path(languages.BUILD, packages[0].replace("==", "-"))
    if not (home / "complete").exists():
        run(sys.executable, "-m", "venv", home)
        run(home / "bin/pip", "install", "--quiet", "--no-compile", *packages)
        (home / "complete").touch()
    return home / "bin/python"


def faust(server: KafkaServer, folder: pathlib.Path) -> None:
    """After kill -9, Faust restores a table from a compacted changelog that ends in a tombstone."""
    python = python_with(FAUST, "aiokafka==0.14.0")
    server.create_topic("words")
    server.create_topic("counts")
    command = ["env", f"BOOTSTRAP={server.bootstrap}", python, E2E / "kafka_faust/count.py", "worker"]

    def values_of(topic: str) -> list[bytes]:
        with contextlib.closing(Wire(server.kafka_port)) as wire:
            return [value for _, value in wire.read_all(topic)]

    with running(folder / "faust.log", *command), contextlib.closing(server.consumer("count")) as group:
        produce(server.producer(), "words", [b"a", b"b"] * 50 + [b"-b"])
        words = [confluent_kafka.TopicPartition("words", 0)]
        eventually(lambda: group.committed(words, SECONDS)[0].offset == 101, "the commit")
        eventually(lambda: len(values_of("count-counts-changelog")) == 101, "the changelog")
    compact_and_crash(server, 1)
    assert values_of("count-counts-changelog") == [b"50", None]
    with running(folder / "restarted.log", *command):
        # Faust resumes its input before it seeks to the commit, and would count a word that is already there twice.
        eventually(lambda: b"OK ^" in (folder / "restarted.log").read_bytes(), "the end of the recovery")
        produce(server.producer(), "words", [b"a", b"b"])
        eventually(lambda: len(values_of("counts")) >= 102, "the counts after the restart")
    counts = values_of("counts")
    assert counts[100:] == [b"51", b"1"], counts


def franz_go_tests(server: KafkaServer, folder: pathlib.Path) -> None:
    """The integration tests of franz-go. KGO_TEST_RECORDS sets their size, and GOFLAGS=-run=PATTERN selects some."""
    module = subprocess.run(
        ["go", "mod", "download", "-json", "github.com/twmb/franz-go"],
        cwd=E2E / "kafka_go",
        capture_output=True,
        check=True,
    )
    # The module cache is read-only.
    copy = shutil.copytree(json.loads(module.stdout)["Dir"], folder / "franz-go")
    run("chmod", "-R", "u+w", copy)
    variables = {"KGO_TEST_RECORDS": "50000"} | dict(os.environ) | {"KGO_SEEDS": server.bootstrap, "KGO_TEST_RF": "1"}
    command = ["go", "test", "-mod=mod", "-json", "-count=1", "-timeout=30m", "./pkg/kgo"]
    done = subprocess.run(command, cwd=copy, env=variables, stdout=subprocess.PIPE, text=True)
    events = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    outcomes = {
        event["Test"]: event["Action"]
        for event in events
        if "Test" in event and event["Action"] in ("run", "pass", "fail", "skip")
    }
    print(dict(collections.Counter(outcomes.values())))
    for test in (test for test, outcome in outcomes.items() if outcome in ("run", "fail")):
        print(test, "".join(event.get("Output", "") for event in events if event.get("Test") == test)[-1500:])
    assert done.returncode == 0 and "pass" in outcomes.values(), done.stdout[-2000:]


PARTS = {
    "python": python_clients,
    "java": java_clients,
    "franz-go": franz_go,
    "tools": tools,
    "tools-on-nodes": tools_on_nodes,
    "connect": connect,
    "streams": streams,
    "streams-on-nodes": streams_on_nodes,
    "quix-on-nodes": quix_on_nodes,
    "faust": faust,
    "franz-go-tests": franz_go_tests,
}


def main() -> None:
    parser = Options("clients kafka", __doc__)
    parser.add("parts", about=f"{', '.join(PARTS)}; all by default", nargs="*", metavar="PART")
    parts = parser.parse_args().parts or list(PARTS)
    if unknown := [part for part in parts if part not in PARTS]:
        parser.error(f"there is no part {unknown[0]}: choose from {', '.join(PARTS)}")
    failed = []
    for part in parts:
        began = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="hulse-kafka-") as folder:
            # One test of franz-go sends a record of 5 MiB, which with its batch is just above the default limit.
            settings = {"maxMessageSize": 8 << 20} if part == "franz-go-tests" else {}
            server = KafkaServer(pathlib.Path(folder) / "data", settings=settings)
            try:
                server.start()
                PARTS[part](server, pathlib.Path(folder))
                assert server.unannounced() == [], server.unannounced()[:5]
            except Exception:
                traceback.print_exc()
                failed.append(part)
            finally:
                server.stop()
        print(f"{part}: {'FAILED' if part in failed else 'passed'} in {time.monotonic() - began:.0f} s", flush=True)
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
