"""The sink `iceberg`, read back by pyiceberg and DuckDB. `iceberg_run.py` adds Iceberg's own catalog, and Spark."""

import contextlib
import http.client
import io
import json
import os
import random
import re
import subprocess
import threading
import time
from decimal import Decimal

import fastavro
import lake
import lake_owner
import languages
import pytest
import sql_support
import wire
from connector_suite import ADMIN, PATIENCE, Bench, details_of, hulse_io
from harness import ROOT
from hulse import until
from lake import Catalog, Files, record
from object_stores import Bucket, Moto, Seaweed
from pulsar.schema import AvroSchema, BytesSchema
from test_connector_records import reasons
from test_connector_typed_sinks import event
from test_connectors import bench, plain  # noqa: F401

# ruff: noqa: F811

NUMBERED = record(n="int")
# A commit of plain files in its first format. Its sink was killed before it moved the file.
GOLDEN = """{"version":1,"uuid":"u","schema":{"fields":[{"id":1,"name":"__publish_time__","required":false,
"type":"timestamptz"}],"last-column-id":1},"partitioning":{"source-id":1,"field-id":1000,"name":"publish_time_year",
"transform":"year"},"positions":{"t/n/other":"{}"},"files":["publish_time_year=2026/a.parquet"]}"""


def send(bench, rows, schema=NUMBERED, topic="in"):
    rows = [{"content": row if type(row) is dict else {"n": row}} for row in rows]
    bench.send(rows, topic, schema=AvroSchema(None, schema))


def send_json(bench, *rows):
    bench.send(plain(*(json.dumps(row).encode() for row in rows)))
    bench.settle()


def numbers(rows):
    return sorted(row["n"] for row in rows)


def create_table(catalog, columns, partitions=(), properties=None):
    """Creates the table as its owner. `partitions` are pairs of a column and a transform."""
    ids = {name: place for place, name in enumerate(columns, 1)}
    fields = [{"id": ids[name], "name": name, "type": of, "required": False} for name, of in columns.items()]
    spec = [
        {"source-id": ids[name], "field-id": number, "name": name if how == "identity" else f"p{number}"}
        | {"transform": how}
        for number, (name, how) in enumerate(partitions, 1000)
    ]
    request = {"name": "t", "location": f"file://{catalog.folder}/lake/t", "properties": properties or {}}
    catalog.create(request | {"schema": {"type": "struct", "fields": fields}, "partition-spec": {"fields": spec}})


def replay(bench):
    """Reads the whole topic again. A subscription that was created first must have kept it."""
    name = f"replay{len(bench.instances)}"
    instance = bench.start(source={"subscriptionName": name})
    instance.until(lambda: bench.backlog("in", name) == 0, "the replay")
    instance.stop()


@pytest.mark.parametrize("kind", [Catalog, Files])
def test_every_type_is_exact_through_a_change_of_the_schema(bench, kind):
    bench, expected = bench(kind), []
    lake.allow_widening(bench.server)
    bench.start({"partitionBy": "DAY", "partitionColumn": "seen"})
    for version in (0, 1, 0):
        rows = [lake.sent(len(expected) + n, version) for n in range(12)]
        send(bench, rows, lake.SCHEMAS[version])
        expected += map(lake.comparable, rows)
    bench.settle()
    assert reasons(bench) == []
    target, readings = bench.target, [bench.target.rows()]
    if kind is Catalog:
        readings.append(target.query())
        condition = "seen < '1970-01-01T00:00:00+00:00' AND n >= 30"
        assert numbers(target.rows(row_filter=condition)) == [30, 33]
        assert len(list(target.table().scan(condition).plan_files())) <= 2
    for rows in readings:
        assert sorted(map(lake.comparable, rows), key=lambda row: row["n"]) == expected
    assert len(list(target.folder.rglob("seen_day=1969-12-31"))) == 1
    bench.assert_no_secret()


@pytest.mark.parametrize("kind", [Catalog, Files])
def test_competing_instances_and_kills_write_each_message_once(bench, kind):
    bench = bench(kind)
    assert bench.server.call("PUT", f"{ADMIN}in/partitions", 2)[0] == 204

    def start(index):
        # The last has a subscription of its own, so it gets all that the others get.
        source = {"subscriptionName": "aab"[index]}
        return bench.start({"batchSize": 100}, instance_id=index, parallelism=3, source=source)

    instances, topics = [start(index) for index in range(3)], ["in-partition-0", "in-partition-1"]
    for turn in range(6):
        send(bench, range(300 * turn, 300 * turn + 300), topic=topics[turn % 2])
        instances[turn % 3].kill()
        instances[turn % 3] = start(turn % 3)
    instances[0].until(lambda: not any(bench.backlog(topic, name) for topic in topics for name in "ab"), "the end")
    assert numbers(bench.target.rows()) == list(range(1800))


def test_a_lost_answer_a_late_commit_and_maintenance_repeat_nothing(bench):
    bench, held, release, statuses = bench(Catalog), threading.Event(), threading.Event(), []
    catalog, first = bench.target, bench.start()
    catalog.around_append = lambda commit: (502, commit()[1])
    send(bench, [0, 1])
    bench.settle()

    def hold(commit):
        del catalog.around_append
        held.set()
        release.wait(PATIENCE)
        statuses.append(commit()[0])
        return statuses[0], {}

    catalog.around_append, catalog.token = hold, "renewed"
    send(bench, [2, 3])
    assert held.wait(PATIENCE)
    first.kill()
    second = bench.start()
    bench.settle()
    release.set()
    assert second.until(lambda: statuses, "the late commit") == [409]

    table = catalog.table()
    table.overwrite(table.scan().to_arrow())
    table.maintenance.expire_snapshots().by_ids([one.snapshot_id for one in table.snapshots()[:-1]]).commit()
    second.stop()
    send(bench, [4])
    again = bench.start(source={"subscriptionName": "again"})
    again.until(lambda: bench.backlog("in", "again") == 0, "the replay")
    assert numbers(catalog.rows()) == list(range(5))


def test_a_new_subscription_continues_the_table_and_may_not_start_at_the_end(bench):
    bench = bench(Files)
    details = details_of("sink", "iceberg", bench.target.configs(), source={"subscriptionPosition": "LATEST"})
    done = subprocess.run([hulse_io(), "validate"], input=json.dumps(details), capture_output=True, text=True)
    assert done.returncode and "to Earliest" in done.stdout
    bench.listen("in", "kept")
    for n in range(2):
        send(bench, [n])
        instance = bench.start()
        bench.settle()
        instance.stop()
        until(lambda: bench.server.call("DELETE", f"{ADMIN}in/subscription/c")[0] == 204)
    assert numbers(bench.target.rows()) == [0, 1]


def test_another_cluster_with_the_same_ids_and_earlier_times_has_nothing_skipped(bench, configured):
    bench = bench(Files)
    other = Bench(configured(), bench.target)
    other.instances = bench.instances
    with contextlib.closing(other.client):
        # Both servers are new, so they give the same ids.
        for one, rows in ((other, [3, 4]), (bench, [1, 2])):
            one.listen("in", "kept")
            one.send(plain(*(b'{"n":%d}' % n for n in rows)), batching_enabled=False)
        instance = bench.start()
        bench.settle()
        instance.stop()
        moved = other.start()
        moved.until(lambda: "does not deliver the one that was written" in moved.error(), "the reason")
        moved.stop()
        assert (other.backlog(), len(bench.target.rows())) == (2, 2)
        renamed = other.start(name="renamed")
        renamed.until(lambda: other.backlog("in", "renamed") == 0, "the rows")
        renamed.stop()
    assert len(bench.target.rows()) == 4


def test_a_large_answer_fails_no_commit_and_large_metadata_has_a_way_out(bench):
    bench, padding = bench(Catalog), {"padding": " " * (32 << 20)}
    catalog, instance = bench.target, bench.start()
    catalog.around_append = lambda commit: (commit()[0], padding)
    send(bench, [0])
    bench.settle()
    assert "cannot work" not in instance.log_text()
    catalog.loaded = lambda _: (200, padding)
    send(bench, [1])
    instance.until(lambda: "expire its snapshots" in instance.error(), "the reason")
    del catalog.loaded
    bench.settle()
    assert numbers(catalog.rows()) == [0, 1]


def test_a_bad_record_is_a_dead_letter_and_an_impossible_schema_pauses_the_table(bench):
    class Unchecked(AvroSchema):
        def encode(self, row):
            return row if type(row) is bytes else super().encode(row)

    bench, schema = bench(Catalog), record(n="int", uid=lake.TYPES["uid"])
    instance, good = bench.start(inputs=["in", "other"]), {"n": 1, "uid": "0" * 32}
    no_uuid = AvroSchema(None, record(n="int", uid="string")).encode({"n": 9, "uid": "none"})
    bench.send(plain(b"\x02", no_uuid, good), schema=Unchecked(None, schema))
    bench.settle()
    assert [reason.split(":")[0] for reason in reasons(bench)] == ["cannot decode the record", "field `uid`"]
    send(bench, [2.5], record(n="double"), "other")
    instance.until(lambda: "column `n`: int cannot become double" in instance.error(), "the reason")
    bench.target.table().update_schema().rename_column("n", "former").commit()
    instance.until(lambda: bench.backlog("other") == 0, "the new column")
    assert {(row["former"], row["n"]) for row in bench.target.rows()} == {(1, None), (None, 2.5)}


def test_a_renamed_column_ends_a_pause_within_a_backlog(bench):
    bench = bench(Catalog)
    changes = [event("t", "c", [["id", of]], id=value) for of, value in (("int(32)", 1), ("double", 2.5))]
    bench.send(changes, batching_enabled=False)
    catalog, requests = bench.target, []

    def answer(path, authorization, body):
        requests.append(("add-snapshot" in body, (catalog.folder / "c.instance.log").read_text().count("works again")))
        return Catalog.answer(catalog, path, authorization, body)

    catalog.answer = answer
    instance = bench.start({"batchTimeMs": 3_600_000, "batchSize": 2})
    instance.until(lambda: "int cannot become double" in instance.error() and bench.backlog() == 1, "the pause")
    # The commit of the first message is no recovery, which would also reset the delay between attempts.
    commit = [is_commit for is_commit, _ in requests].index(True)
    instance.until(lambda: requests[commit + 1 :], "the next request")
    assert requests[commit + 1] == (False, requests[commit][1])
    bench.target.table().update_schema().rename_column("id", "former").commit()
    bench.send(changes[1:])
    bench.settle()
    assert {(row["former"], row["id"]) for row in bench.target.rows()} == {(1, None), (None, 2.5)}


def test_interleaved_chunks_are_joined_or_stop_the_sink(bench):
    bench, texts = bench(Files), [f"m{n:04}" for n in range(1055)]
    instance = bench.start()
    for index in (0, 1):
        wire.send_halves(bench.server, "in", index, texts[:30])
    instance.until(lambda: instance.count("processed") and texts[29] in str(bench.target.rows()), "the last row")
    assert sorted(row["__text__"] for row in bench.target.rows()) == texts[:30]
    wire.send_halves(bench.server, "in", 0, texts[30:])
    wire.send_halves(bench.server, "in", 1, texts[30:32])
    assert instance.process.wait(PATIENCE) != 0
    assert "too many other chunked messages" in instance.log_text() and len(bench.target.rows()) == 30


def test_changes_untyped_payloads_and_chunks_are_kept(bench):
    bench, large = bench(Files), os.urandom(6 << 20)
    bench.start()
    change = event("t", "d", [["id", "int(32)"], ["price", "decimal(5,2)"]], id=1, price="BOI=")
    about = {"partition_key": "k", "properties": {"a": "b"}, "event_timestamp": 7}
    messages = [change, {"content": b'{"id":2}'} | about, *plain(b'{"id":3,"new":1}', large)]
    bench.send(messages, schema=BytesSchema(), batching_enabled=False, chunking_enabled=True)
    bench.settle()
    changed, fitting, text, binary = sorted(bench.target.rows(), key=lambda row: row["__message_id__"])
    assert (changed["price"], changed["__operation__"]) == (Decimal("12.50"), "delete")
    columns = ("id", "__key__", "__properties__", "__event_time__")
    assert [fitting[name] for name in columns] == [2, "k", [("a", "b")], lake.utc(7000)]
    assert (text["id"], text["__text__"], binary["__bytes__"] == large) == (3, '{"id":3,"new":1}', True)


def test_a_commit_of_plain_files_is_completed_after_a_kill_unless_its_version_is_unknown(bench):
    bench = bench(Files)
    (log := bench.target.folder / "lake/t/_hulse").mkdir(parents=True)
    (log / "a.parquet.staged").write_text("rows")
    (log / "000000000001.json").write_text(GOLDEN.replace('"version":1', '"version":2'))
    instance = bench.start()
    instance.until(lambda: "a newer version" in instance.error(), "the reason")
    (log / "000000000001.json").write_text(GOLDEN)
    send(bench, [1])
    bench.settle()
    assert (log.parent / "publish_time_year=2026/a.parquet").read_text() == "rows"
    assert set(json.loads(max(log.glob("*.json")).read_text())["positions"]) == {"t/n/other", "public/default/c"}


def test_a_table_outside_the_directory_is_not_written(bench):
    bench = bench(Catalog)
    bench.start()
    send(bench, [1])
    bench.settle()
    instance = bench.start({"pathPrefix": "la"}, name="other")
    instance.until(lambda: "outside" in instance.error(), "the reason")


def test_a_bucket_takes_a_table_and_plain_files(bench, tmp_path, request):
    import pyarrow.parquet

    if not Moto.PYTHON:
        languages.missing("moto")
    # SeaweedFS also checks the signatures.
    store = Seaweed(tmp_path / "s3", weed) if (weed := os.environ.get("HULSE_WEED")) else Moto(tmp_path / "s3")
    request.addfinalizer(store.stop)
    for kind in (Files, Catalog):
        one, name = bench(kind), kind.__name__.lower()
        bucket = one.target.bucket = store.bucket(name)
        for n in range(2):
            instance = one.start({"partitionBy": "HOUR"}, inputs=[name])
            send(one, [n], topic=name)
            instance.until(lambda one=one, name=name: one.backlog(name) == 0, "the commit")
            instance.stop()

        def read(location, bucket=bucket):
            return io.BytesIO(bucket.get(location.removeprefix(f"s3://{bucket.name}/")))

        files = re.findall(r"<Key>([^<]*\.parquet[^<]*)", bucket.call("GET").decode())
        if kind is Catalog:
            manifests = fastavro.reader(read(one.target.metadata.current_snapshot().manifest_list))
            entries = [entry for listed in manifests for entry in fastavro.reader(read(listed["manifest_path"]))]
            files = [entry["data_file"]["file_path"] for entry in entries]
        assert all("/publish_time_hour=" in file for file in files)
        assert numbers(row for file in files for row in pyarrow.parquet.read_table(read(file)).to_pylist()) == [0, 1]


def test_plain_json_fills_the_columns_of_the_owner_or_is_a_dead_letter(bench):
    bench = bench(Catalog)
    create_table(bench.target, {"amount": "long", "at": "timestamptz"})
    bench.start()
    times = [{"amount": 10, "at": at} for at in (1767225600000, "2026-01-01T02:00:00+02:00")]
    amounts = [{"amount": 10}, {"amount": "10"}, {"Amount": 10}, {"amount": 10, "new": 1}, {"amount": "ten"}]
    send_json(bench, *times, *amounts)
    [found] = bench.target.query('SELECT sum(amount) s, list(DISTINCT "at") FILTER ("at" NOTNULL) a FROM t')
    assert found == {"s": 60, "a": [lake.utc(1767225600000000)]}
    assert {row["__text__"] for row in bench.target.rows()} == {None, '{"amount": 10, "new": 1}'}
    assert [reason.split(":")[0] for reason in reasons(bench)] == ["field `amount`"]


def test_the_dead_letter_of_a_time_with_nanoseconds_names_the_setting_that_lets_it_land(bench):
    bench = bench(Catalog)
    create_table(bench.target, {"at": "timestamptz", "wall": "timestamp", "clock": "time"})
    times = {"at": "1970-01-01T02:00:00.000001999+02:00", "wall": "1970-01-01T00:00:00.000000001Z"}
    rows = [{name: text} for name, text in (times | {"clock": "00:00:00.000000001"}).items()]
    instance = bench.start()
    send_json(bench, *rows, {"at": "never"})
    assert ["truncateNanos=true" in reason for reason in reasons(bench)] == [True, True, True, False]
    instance.stop()
    bench.start({"truncateNanos": True})
    send_json(bench, *rows)
    assert [row["at"] for row in bench.target.rows()] == [lake.utc(1), None, None]


def test_files_have_the_codec_of_their_table(bench):
    import pyarrow.parquet

    bench, codecs = bench(Catalog), ["zstd", "gzip", "snappy", "lz4", "brotli", "uncompressed"]
    create_table(bench.target, {"n": "int"})
    bench.start()
    for n, codec in enumerate(codecs):
        if n:
            with bench.target.table().transaction() as change:
                change.set_properties({"write.parquet.compression-codec": codec})
        send_json(bench, {"n": n})
    files = map(pyarrow.parquet.ParquetFile, bench.target.folder.rglob("*.parquet"))
    found = {file.read()["n"][0].as_py(): file.metadata.row_group(0).column(0).compression for file in files}
    assert [found[n].lower().removesuffix("_raw") for n in sorted(found)] == codecs
    assert numbers(bench.target.query()) == list(range(len(codecs)))


def test_a_bucket_with_object_lock_takes_files_that_are_encrypted_as_the_catalog_says(bench, tmp_path, request):
    if not Moto.PYTHON:
        languages.missing("moto")
    store, bench = Moto(tmp_path / "s3"), bench(Catalog)
    request.addfinalizer(store.stop)
    catalog, bucket = bench.target, Bucket(store.port, "locked")
    bucket.call("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"})
    rule = "<Rule><DefaultRetention><Mode>GOVERNANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
    lock = f"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}</ObjectLockConfiguration>"
    bucket.call("PUT", query="object-lock=", body=lock)

    def loaded(name):
        status, answer = Catalog.loaded(catalog, name)
        return status, answer | {"config": {"s3.sse.type": "kms", "s3.sse.key": "key-of-the-table"}}

    catalog.bucket, catalog.loaded = bucket, loaded
    instance = bench.start()
    send(bench, [1])
    instance.until(lambda: bench.backlog() == 0 or "has answered" in instance.error(), "the commit")
    assert not instance.error()
    names = re.findall(r"<Key>([^<]*)", bucket.call("GET").decode())
    assert len(names) == 3
    for name in names:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", store.port)) as connection:
            headers = bucket.request(connection, "HEAD", name).headers
        found = [headers[f"x-amz-server-side-encryption{suffix}"] for suffix in ("", "-aws-kms-key-id")]
        assert found == ["aws:kms", "key-of-the-table"]


def test_a_rollback_is_repaired_by_a_replay_and_a_renamed_table_keeps_its_location_for_itself(bench):
    bench = bench(Catalog)
    bench.listen("in", "kept")
    catalog, instance = bench.target, bench.start()
    for n in (1, 2, 3, 4):
        if n == 4:
            table = catalog.table()
            table.manage_snapshots().rollback_to_snapshot(table.snapshots()[0].snapshot_id).commit()
        send(bench, [n])
        bench.settle()
    assert numbers(catalog.rows()) == [1, 4] and "the table was rolled back" in instance.log_text()
    for _ in range(2):
        replay(bench)
        assert numbers(catalog.rows()) == [1, 2, 3, 4]

    catalog.tables["former"] = catalog.tables.pop("t")
    send(bench, [5])
    instance.until(lambda: bench.backlog() == 0, "the new table")
    assert (numbers(catalog.rows("former")), numbers(catalog.rows())) == ([1, 2, 3, 4], [5])
    assert not f"{catalog.metadata.location}/".startswith(f"{catalog.tables['former'].location}/")


@pytest.mark.parametrize("has_metadata_log", [True, False])
def test_a_replay_is_not_skipped_after_a_rollback_whose_snapshots_have_expired(bench, has_metadata_log):
    bench = bench(Catalog)
    catalog, owner = bench.target, lake_owner.Pyiceberg(bench, random.Random(1))
    catalog.has_metadata_log = has_metadata_log
    bench.listen("in", "kept")
    instance = bench.start()
    for n in (1, 2, 3):
        if n == 3:
            table = catalog.table()
            table.manage_snapshots().rollback_to_snapshot(table.snapshots()[0].snapshot_id).commit()
            owner.maintain(catalog.table())
        send(bench, [n])
        bench.settle()
    instance.stop()
    assert numbers(catalog.rows()) == [1, 3]
    if has_metadata_log:
        replay(bench)
        assert numbers(catalog.rows()) == [1, 2, 3]
    else:
        again = bench.start(source={"subscriptionName": "again"})
        again.until(lambda: "may have been rolled back" in again.error(), "the reason")


@pytest.mark.parametrize("kills", [5, pytest.param(20, marks=pytest.mark.long)])
def test_each_record_lands_once_through_kills_and_the_actions_of_the_owner(bench, kills):
    bench, dice = bench(Catalog), random.Random(int(os.environ.get("SEED", kills)))
    create_table(bench.target, {"n": "long"}, properties=dict(lake_owner.Pyiceberg.PROPERTIES))
    assert lake_owner.run(bench, lake_owner.Pyiceberg(bench, dice).actions, dice, kills) >= kills


def test_a_restart_does_not_begin_the_wait_for_a_commit_anew(bench):
    bench = bench(Files)
    bench.listen("in", "kept")
    producer = sql_support.Producer(bench.server, "in")
    producer.send([b"waiting"], at=time.time() - 3600)
    producer.close()
    bench.start({"batchTimeMs": 3_600_000})
    bench.settle()
    assert [row["__text__"] for row in bench.target.rows()] == ["waiting"]


def test_a_refused_commit_leaves_one_copy(bench):
    bench, refusals = bench(Catalog), []
    catalog, instance = bench.target, bench.start()
    catalog.around_append = lambda _: refusals.append(1) or (403, {})
    send(bench, [1])
    instance.until(lambda: len(refusals) >= 4 and "403" in instance.error(), "the refusals")
    del catalog.around_append
    bench.settle()
    suffixes = sorted(file.suffix for file in (catalog.folder / "lake").rglob("*.*"))
    assert suffixes == [".avro", ".avro", ".json", ".parquet"]
    assert numbers(catalog.rows()) == [1]


@pytest.mark.parametrize("version", [2, 3])
def test_partitions_bounds_and_merged_manifests_let_readers_find_each_row(bench, version):
    bench, columns = bench(Catalog), {"n": "int", "region": "string", "price": "decimal(20, 2)", "note": "string"}
    catalog, properties = bench.target, {"format-version": version, "commit.manifest.min-count-to-merge": "3"}
    partitions = [("region", "identity"), ("n", "bucket[4]"), ("price", "truncate[500]")]
    create_table(catalog, columns, partitions, properties)
    bench.start()
    rows = [{"n": n, "Region": ["a/é", None][n % 2], "price": n - 3, "note": f"{n}" + "é" * 20} for n in range(8)]
    for row in rows:
        send_json(bench, row)
        # pyiceberg cannot write format version 3. Its manifests, with a deleted entry, are merged too.
        if (version, row["n"]) == (2, 3):
            table = catalog.table()
            first = table.scan("n = 0").to_arrow()
            table.delete("n = 0")
            table.append(first)
    table = catalog.table()
    assert len(table.current_snapshot().manifests(table.io)) <= 3
    expected = [(row["n"], row["Region"], row["price"]) for row in rows]
    for found in (catalog.rows(), catalog.query()):
        assert sorted((row["n"], row["region"], row["price"]) for row in found) == expected
    for row in rows:
        for condition in (f"n = {row['n']}", f"note = '{row['note']}'", f"price = {row['price']}.00"):
            assert [task.file.record_count for task in table.scan(condition).plan_files()] == [1], condition
    assert numbers(catalog.query("FROM t WHERE region = 'a/é' AND n = 6")) == [6]
    assert numbers(catalog.rows(row_filter="region IS NULL")) == [1, 3, 5, 7]


def test_each_source_table_has_a_table_whose_current_state_the_query_of_the_manual_gives(bench):
    bench = bench(Catalog)
    bench.listen("in", "kept")
    changes = [("c", 9, "old"), ("t", 0, ""), ("c", 1, "a"), ("c", 2, "b"), *(("u", 1, str(n)) for n in range(12))]
    changes += [("d", 2, None), ("c", 3, "c"), ("d", 3, None), ("c", 3, "again")]
    messages = [event("Orders", operation, id=key, v=value) for operation, key, value in changes]
    others = [event(table, "c", id=1, v=table) for table in ("items", "ORDERS")]
    bench.send([*others, *messages, *plain(b"other")], batching_max_messages=11)
    catalog, configs = bench.target, {"tableName": "lake.*"}
    for name in ("c", "again"):
        instance = bench.start(configs, source={"subscriptionName": name})
        instance.until(lambda name=name: bench.backlog("in", name) == 0, "the commits")
        instance.stop()
    assert [(row["v"], row["__source_table__"]) for row in catalog.rows("items")] == [("items", "s.items")]
    assert len(catalog.rows("orders")) == len(changes) + 1 and all("no change event" in one for one in reasons(bench))
    [query] = re.findall(r"```sql\n([^`]*__order__[^`]*)```", (ROOT / "docs/processing/iceberg.md").read_text())
    state = sorted((row["id"], row["v"]) for row in catalog.query(query, "orders"))
    assert state == [(1, "11"), (1, "ORDERS"), (3, "again")]
