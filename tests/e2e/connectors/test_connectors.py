"""What built-in connectors do beyond the conformance suite. The tests play the worker."""

import base64
import contextlib
import gzip
import json
import os
import ssl
import subprocess
import tarfile

import connector_targets_web as web
import languages
import pulsar
import pulsar.schema
import pytest
from certificates import Authority
from connector_suite import ADMIN, PASSWORD, PATIENCE, Bench, Instance, details_of, hulse_io
from connector_targets_local import Directory
from harness import E2E, ROOT
from hulse import until
from wasm_support import module

PAGE = ROOT / "docs/processing/connector-keys.md"
OFFSETS = "c-source-offsets"


@pytest.fixture
def bench(server, tmp_path):
    """Starts a target: `bench(web.Webhook)`."""
    with contextlib.ExitStack() as stack:

        def start(target):
            if target.missing():
                languages.missing(target.missing())
            return stack.enter_context(Bench(server, target(tmp_path / "target")))

        yield start


def plain(*contents):
    return [{"content": content} for content in contents]


def receive(consumer, count):
    return [consumer.receive(PATIENCE * 1000) for _ in range(count)]


def posted(bench):
    """Returns the bodies that the webhook has got, for messages without a schema."""
    return [base64.b64decode(json.loads(body) or "") for _, _, body in bench.target.requests]


def test_the_page_of_keys_is_current():
    page = subprocess.check_output([hulse_io(), "connectors", "--markdown"], text=True)
    if os.environ.get("WRITE_DOCS"):
        PAGE.write_text(page)
    assert PAGE.read_text() == page, "docs/processing/connector-keys.md is not current: run this test with WRITE_DOCS=1"


def test_validation_names_the_mistake_and_no_secret():
    def validate(*arguments, **details):
        details = json.dumps(details_of(*arguments, **details))
        done = subprocess.run([hulse_io(), "validate"], input=details, capture_output=True, text=True)
        assert PASSWORD not in done.stdout + done.stderr
        return json.loads(done.stdout) if done.returncode == 0 else done.stdout

    search, files = {"elasticSearchUrl": f"http://u:{PASSWORD}@127.0.0.1"}, {"inputDirectory": "/data"}
    assert validate("sink", "elastic_search", search)["produce"] == ["persistent://public/default/c-DLQ"]
    assert validate("sink", "elastic_search", search | {"maxRetries": 3}) == validate("sink", "elastic_search", search)
    kafka = {"bootstrapServers": "127.0.0.1", "topic": "t"}
    tuning = {"sessionTimeoutMs": 1, "autoCommitEnabled": True, "consumerConfigProperties": {"max.poll.records": 1}}
    assert validate("source", "kafka", kafka | tuning)["offsetTopics"]
    needs = validate("source", "file", files)
    assert (needs["writable"], needs["offsetTopics"]) == (["/data"], [f"persistent://public/default/{OFFSETS}"])
    for kind, name, configs, details, expected in [
        ("sink", "elasticsearch", search, {}, "the nearest is `elastic_search`"),
        ("sink", "elastic_search", search | {"index": "i"}, {}, "the nearest is `indexName`"),
        ("sink", "elastic_search", search | {"bulkActions": PASSWORD}, {}, "`bulkActions` must be an integer"),
        ("sink", "elastic_search", search | {"ssl.provider": "x"}, {}, "`ssl.provider` is not supported"),
        ("sink", "elastic_search", {"elasticSearchUrl": f"u:{PASSWORD}@h"}, {}, "begins with http://"),
        ("sink", "elastic_search", search, {"source": {"timeoutMs": "5"}}, "remove `timeoutMs`"),
        ("sink", "elastic_search", search, {"inputs": ["c-DLQ"]}, "must not be one of the inputs"),
        ("source", "file", files, {"parallelism": 2}, "parallelism of 1"),
        ("source", "file", files, {"processingGuarantees": "EFFECTIVELY_ONCE"}, "only the processing guarantee"),
        ("source", "file", files, {"sink": {"topic": ""}}, "needs a destination topic"),
    ]:
        assert expected in validate(kind, name, configs, **details)


class Row(pulsar.schema.Record):
    name = pulsar.schema.String()
    n = pulsar.schema.Integer()


def test_records_are_decoded_by_their_schemas_and_share_one_dead_letter_topic(bench):
    bench = bench(web.Webhook)
    bench.target.answer = lambda _, body: 422 if b"bad" in body else 204
    schemas = {"avro": pulsar.schema.AvroSchema(Row), "json": pulsar.schema.JsonSchema(Row)}
    for topic, schema in schemas.items():
        rows = [{"content": Row(name=topic, n=1), "partition_key": "ü", "properties": {"a": "b"}}]
        bench.send([*rows, {"content": Row(name="bad")}], topic, schema=schema)
    bench.send(plain("text"), "string", schema=pulsar.schema.StringSchema())
    instance = bench.start(inputs=[*schemas, "string"])
    instance.until(lambda: not any(bench.backlog(topic) for topic in [*schemas, "string"]), "empty backlogs")
    requests = {headers["PulsarTopic"].rsplit("/")[-1]: (headers, body) for _, headers, body in bench.target.requests}
    bodies = {topic: json.loads(body) for topic, (_, body) in requests.items()}
    assert bodies == {"avro": {"name": "avro", "n": 1}, "json": {"name": "json", "n": 1}, "string": "text"}
    headers = requests["avro"][0]
    assert (headers["PulsarKey"].encode("latin-1").decode(), headers["PulsarProperties-a"]) == ("ü", "b")
    assert sorted(letter.properties()["REAL_TOPIC"].rsplit("/")[-1] for letter in bench.dead_letters()) == [*schemas]
    bench.assert_no_secret()


def test_a_pattern_leaves_the_dead_letters_alone_and_a_rejected_record_is_retried(bench):
    bench, tries = bench(web.Webhook), []
    bench.target.answer = lambda _, body: tries.append(body) or 400
    bench.send(plain(b"bad"))
    bench.listen("c-DLQ", "c").close()
    specs = {"inputSpecs": {"persistent://public/default/(in|c-DLQ)": {"isRegexPattern": True}}}
    instance = bench.start(source=specs, retryDetails={"maxMessageRetries": 2})
    instance.until(lambda: bench.backlog() == 0 and bench.backlog("c-DLQ") == 0, "empty backlogs")
    assert (len(tries), len(bench.dead_letters())) == (3, 1)


def test_a_transform_function_runs_before_the_sink(bench):
    bench = bench(web.Webhook)
    bench.send(plain(b"twice a", b"panic", b"config greeting", b"route elsewhere", b"last"))
    bench.start(transform=module("commands"), userConfig='{"greeting":"hello"}')
    bench.settle()
    assert posted(bench) == [b"a first", b"a second", b"hello", b"last"]
    assert [letter.data() for letter in bench.dead_letters()] == [b"panic", b"route elsewhere"]


def test_memory_is_bounded_while_the_target_is_down(bench):
    bench = bench(web.Webhook)
    # The receiver queue grows to its limit while the first messages are written.
    bench.target.answer = lambda *_: 204 if len(bench.target.requests) < 150 else 503
    bench.send(plain(*[os.urandom(100_000)] * 600), batching_enabled=False)
    instance = bench.start()
    instance.until(lambda: instance.count("userExceptions") >= 3, "several attempts")
    assert "503 Service Unavailable" in instance.error()
    instance.until(lambda: bench.backlog() <= 450, "the acknowledgements")
    consumer = bench.server.get(f"{ADMIN}in/stats")["subscriptions"]["c"]["consumers"][0]
    assert consumer["msgOutCounter"] <= 150 + 100 and bench.backlog() == 450


def test_another_instance_takes_over_an_ordered_input(bench):
    bench, ordered = bench(web.Webhook), {"source": {"subscriptionType": "FAILOVER"}}
    contents = [b"%d" % n for n in range(300)]
    first, second = bench.start(**ordered), bench.start(**ordered)
    bench.send(plain(*contents[:150]))
    bench.settle()
    first.until(lambda: first.count("processed") + second.count("processed") == 150, "the statistics")
    active = first if first.count("processed") else second
    active.stop()
    bench.instances.remove(active)
    bench.send(plain(*contents[150:]))
    bench.settle()
    assert posted(bench) == contents


def test_tls_verifies_the_server_and_shows_the_certificate_of_the_client(bench, tmp_path):
    bench, authority = bench(web.Webhook), Authority(tmp_path / "tls")
    bench.target.stop()
    bench.target.context = ssl.create_default_context(
        ssl.Purpose.CLIENT_AUTH, cafile=authority.certificate("authority")
    )
    bench.target.context.verify_mode = ssl.CERT_REQUIRED
    bench.target.context.load_cert_chain(*authority.sign("server"))
    bench.target.start()
    bench.send(plain(b"one"))
    configs = dict(zip(("tlsCertificateFilePath", "tlsKeyFilePath"), authority.sign("client"), strict=True))
    configs["url"] = f"https://127.0.0.1:{bench.target.port}"
    other = Authority(tmp_path / "tls", "other").certificate("other")
    instance = bench.start(configs | {"tlsTrustCertsFilePath": other})
    assert "invalid peer certificate" in instance.until(instance.error, "an error in the status")
    instance.kill()
    bench.start(configs | {"tlsTrustCertsFilePath": authority.certificate("authority")})
    bench.settle()
    assert posted(bench) == [b"one"]


class InfluxDb2(web.Webhook):
    """No server of version 2 can be installed, so this one only shows the requests."""

    connector = "influxdb"

    def configs(self):
        server = {"influxdbUrl": f"http://127.0.0.1:{self.port}", "organization": "o", "bucket": "b c"}
        return server | {"precision": "s", "batchTimeMs": 0}

    def answer(self, headers, body):
        return 204 if headers["Authorization"] == f"Token {PASSWORD}" else 401


def test_influxdb_2_gets_its_token_from_a_secret(bench):
    bench = bench(InfluxDb2)
    bench.send(plain(b'{"measurement":"m","tags":{"t":"a"},"fields":{"v":1.5},"timestamp":7}'))
    wrong = bench.start(secrets={"token": PASSWORD + "-old"})
    assert wrong.until(wrong.error, "an error in the status").endswith("401 Unauthorized Token ********")
    wrong.kill()
    bench.start(secrets={"token": PASSWORD})
    bench.settle()
    [(path, _, body)] = bench.target.requests
    assert (path, body) == ("/api/v2/write?org=o&bucket=b+c&precision=ns", b"m,t=a v=1.5 7000000000\n")
    bench.assert_no_secret()


def test_clickhouse_resumes_after_its_table_is_dropped_and_fills_a_new_column(bench):
    bench = bench(web.ClickHouse)
    instance = bench.start()
    # The sink connects after it is ready, and a query that overlaps the drop has another error.
    bench.send([bench.target.message("before", 0)])
    bench.settle()
    bench.target.query("DROP TABLE rows")
    bench.send(plain(b'{"id":"\'); DROP TABLE bulk; --","n":1,"more":{"a":true}}'))
    assert "rows doesn't exist" in instance.until(instance.error, "an error").replace("does not", "doesn't")
    bench.target.query("CREATE TABLE rows (id String, n Int64, more String) ENGINE = Memory")
    bench.settle()
    row = json.loads(bench.target.query("SELECT id, more FROM rows FORMAT JSONEachRow"))
    assert row == {"id": "'); DROP TABLE bulk; --", "more": '{"a":true}'}


@pytest.mark.skipif(not os.environ.get("HULSE_E2E_ALL_CONNECTORS"), reason="OpenSearch starts slowly")
def test_the_search_sink_waits_for_a_read_only_index_and_deletes(bench):
    bench = bench(web.OpenSearch)
    target = bench.target
    instance = bench.start({"nullValueAction": "DELETE"})
    bench.send([target.message("a", 1), target.message("b", 1)])
    bench.settle()
    for block, unblock in [
        (("PUT", "/rows/_block/write"), ("PUT", "/rows/_settings", {"index.blocks.write": False})),
        (("POST", "/rows/_close"), ("POST", "/rows/_open")),
    ]:
        target.call(*block)
        bench.send([target.message("b", 2), *({"content": b"", "partition_key": key} for key in ("a", "never"))])
        instance.until(instance.error, "an error in the status")
        target.call(*unblock)
        bench.settle()
    assert (target.read(), bench.dead_letters()) == ({"b": 2}, [])
    # Without keys, a message that is written twice is one document.
    for name in ("first", "second"):
        bench.start({"indexName": "", "keyIgnore": True, "compressionEnabled": True}, name=name)
        until(lambda name=name: bench.backlog("in", name) == 0, PATIENCE, "an empty backlog")
    assert sorted(source["n"] for source in target.documents("in").values()) == [1, 1, 2, 2]


def test_files_are_filtered_unpacked_and_renamed(bench):
    bench = bench(Directory)
    folder, consumer = bench.target.path, bench.listen("out")
    (folder / "sub").mkdir()
    files = {"a.log": b"1\r\n\n3", "sub/b.log": gzip.compress(b"4\n"), ".hidden.log": b"x", "c.txt": b"x"}
    for name, content in (files | {"d.log": b"PK\3\4"}).items():
        bench.target.put(name, content)
    (folder / "link.log").symlink_to(folder / "c.txt")
    instance = bench.start({"recurse": True, "fileFilter": r".*\.log.*", "processedFileSuffix": ".done"})
    messages = receive(consumer, 4)
    lines = [("a.log_1", b"1"), ("a.log_2", b""), ("a.log_3", b"3"), ("b.log_1", b"4")]
    assert [(message.partition_key(), message.data()) for message in messages] == lines
    assert messages[3].properties()["file.path"] == str(folder / "sub/b.log")
    assert "zip archives" in instance.until(lambda: instance.exceptions, "a warning")[0]
    # Files with the same time are read in the order of their paths, so this one may follow the warning.
    instance.until(lambda: not (folder / "sub/b.log").exists(), "the new name")
    names = sorted(path.name for path in folder.rglob("*.*"))
    assert names == [".hidden.log", "a.log.done", "b.log.done", "c.txt", "d.log", "link.log"]


def test_a_renamed_file_does_not_replace_an_earlier_one(bench):
    bench = bench(Directory)
    folder = bench.target.path
    bench.target.put("a.done", b"old")
    bench.target.put("a", b"new")
    bench.start({"processedFileSuffix": ".done"}).until(lambda: not (folder / "a").exists(), "the new name")
    assert {path.name: path.read_text() for path in folder.iterdir()} == {"a.done": "old", "a.1.done": "new"}


def test_offsets_outlast_trimming_and_compaction(bench):
    bench = bench(Directory)
    server, consumer, kept = bench.server, bench.listen("out"), {"keepFile": True}

    def append_and_restart(line):
        bench.instances[-1].stop()
        with open(bench.target.path / "log", "ab") as log:
            log.write(line + b"\n")
        bench.start(kept)
        assert receive(consumer, 1)[0].data() == line

    def has_rewritten():
        stats = server.get(f"{ADMIN}{OFFSETS}/stats")
        return stats["msgInCounter"] >= 4 and stats["subscriptions"]["instance-0"]["msgBacklog"] == 2

    bench.target.put("still", b"never changes\n")
    bench.target.put("log", b"0\n")
    bench.start(kept)
    receive(consumer, 2)
    for line in (b"1", b"2", b"3"):
        append_and_restart(line)
        if line == b"3":
            # A stop in the middle of the periodic store would leave further entries, until the next process stores.
            bench.instances[-1].until(has_rewritten, "the rewritten offsets")
        bench.instances[-1].stop()
        # Unloading closes the ledger, which is deleted once no subscription needs it.
        assert server.call("PUT", f"{ADMIN}{OFFSETS}/unload")[0] == 204
    assert bench.backlog(OFFSETS, "instance-0") == 2
    assert server.call("POST", f"{ADMIN}{OFFSETS}/trim")[0] in (200, 204)
    until(lambda: server.get(f"{ADMIN}{OFFSETS}/internalStats")["numberOfEntries"] <= 4, what="the trimming")
    append_and_restart(b"4")
    # The last message of the topic is now a removal, which compaction leaves out.
    (bench.target.path / "still").unlink()
    append_and_restart(b"5")
    bench.instances[-1].stop()
    assert server.call("PUT", f"{ADMIN}{OFFSETS}/compaction")[0] == 204
    until(lambda: server.get(f"{ADMIN}{OFFSETS}/compaction")["status"] == "SUCCESS", what="the compaction")
    append_and_restart(b"6")


def test_a_source_does_not_start_from_offsets_that_it_cannot_read(bench):
    bench = bench(Directory)
    bench.listen(OFFSETS)
    bench.send([{"content": b'{"version":2}', "partition_key": "k"}], OFFSETS)
    instance = Instance(bench.server, "source", "file", bench.target.configs(), bench.target.folder)
    bench.instances.append(instance)
    until(lambda: "failed" in instance.latest, PATIENCE, "the failure")
    assert "newer version of Hulse" in instance.latest["failed"]["error"]


def test_offsets_in_their_first_format_are_read(configured, tmp_path):
    """The archive is never written anew. Its one offset is that of a file which is gone, so the source removes it."""
    with tarfile.open(E2E / "golden/source-offsets-1.tar.gz") as archive:
        archive.extractall(tmp_path / "data0")
    with Bench(configured(), Directory(tmp_path / "target")) as bench:
        consumer = bench.client.subscribe(OFFSETS, "test")
        bench.start()
        [removal] = receive(consumer, 1)
        assert (removal.partition_key(), removal.data()) == ("/tmp/hulse-golden/lines.txt", b"")


def test_the_kinesis_source_follows_a_split_shard(bench):
    bench = bench(web.KinesisSource)
    target, consumer = bench.target, bench.listen("out")
    before, after = [(f"k{n % 9}", n) for n in range(30)], [(f"k{n % 9}", n) for n in range(30, 60)]
    target.write(before)
    split = {"ShardToSplit": "shardId-000000000000", "NewStartingHashKey": str(1 << 125)}
    target.call("SplitShard", StreamName="rows", **split)
    target.write(after)
    bench.start({"initialPositionInStream": "TRIM_HORIZON"})
    rows = [target.parse(message) for message in receive(consumer, 60)]
    assert sorted(rows, key=lambda row: row[0]) == sorted(before + after)


def test_a_source_and_a_sink_run_without_a_worker(bench, tmp_path):
    bench = bench(web.Webhook)
    sink = f"""
name: hook
sinkType: http
inputs: [people]
sourceSubscriptionName: 007
sourceSubscriptionPosition: Earliest
secrets: {{LOGIN: ""}}
configs:
  url: {bench.target.configs()["url"]}
  headers: {{Authorization: "${{LOGIN}}"}}
"""
    files = {"source": "name: people\nsourceType: data-generator\ntopicName: people\n", "sink": sink}

    def run(kind, yaml, **options):
        (tmp_path / f"{kind}.yaml").write_text(yaml)
        command = [hulse_io(), kind, "--config-file", tmp_path / f"{kind}.yaml", "--service-url", bench.server.url]
        return subprocess.Popen(command, env={"LOGIN": f"Bearer {PASSWORD}"}, **options)

    processes = [run(kind, text) for kind, text in files.items()]
    try:
        until(lambda: len(bench.target.requests) >= 3, PATIENCE, "three people")
    finally:
        for process in processes:
            process.terminate()
    assert [process.wait(PATIENCE) for process in processes] == [0, 0]
    assert bench.server.get(f"{ADMIN}people/subscriptions") == ["007"]
    person = json.loads(bench.target.requests[0][2])
    schema = json.loads(bench.server.get("/admin/v2/schemas/public/default/people/schema")["data"])
    assert [field["name"] for field in schema["fields"]] == list(person) and person["address"]["city"]
    for text, expected in [(sink + "input: [a]", "the nearest is `inputs`"), (f"a: 1\nb: [{PASSWORD}", "in line")]:
        process = run("sink", text, stderr=subprocess.PIPE, text=True)
        error = process.communicate()[1]
        assert process.returncode == 1 and expected in error and PASSWORD not in error
