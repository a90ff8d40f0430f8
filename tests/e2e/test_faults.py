"""Torn and damaged files, missing and mixed-up folders, hostile peers, and stops at bad moments."""

import contextlib
import glob
import http.client
import os
import pathlib
import random
import re
import resource
import shutil
import signal
import socket
import struct
import subprocess
import threading
import time

import pulsar
import pytest

import wire
from hulse import BINARY, Host, Server, free_port, until
from processes import cpu_seconds
from pulsar_support import send_each

TENANT = "/admin/v2/persistent/public/default/"
EARLIEST = pulsar.InitialPosition.Earliest


# --- helpers ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def serve(tmp_path):
    """Makes servers (not started) that are stopped and whose logs are scanned at the end."""
    made = []

    def make(folder=None, *arguments, **settings):
        server = Server(folder or tmp_path / f"data{len(made)}", *arguments, settings=settings)
        made.append(server)
        return server

    yield make
    for server in made:
        if server.process is not None:
            server.stop()
            assert server.unannounced() == []


@contextlib.contextmanager
def connected(server, **options):
    client = pulsar.Client(server.url, operation_timeout_seconds=10, logger=silent(), **options)
    try:
        yield client
    finally:
        client.close()


def silent():
    return pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)


def numbered(number, size=200):
    return f"m:{number:06}:".encode().ljust(size, b".")


def publish(client, topic, numbers, size=200):
    """Each message is acknowledged (and so a commit of its own) before the next is sent."""
    return send_each(client, topic, (numbered(number, size) for number in numbers), batching_enabled=False)


def number_of(message):
    return int(message.data().split(b":")[1])


def drain(consumer, quiet_ms=500):
    numbers = []
    while True:
        try:
            message = consumer.receive(quiet_ms)
        except pulsar.Timeout:
            return numbers
        numbers.append(number_of(message))
        consumer.acknowledge(message)


def take(consumer, count):
    """Unlike `drain`, it does not mistake a slow machine for the end."""
    messages = [consumer.receive(30_000) for _ in range(count)]
    for message in messages:
        consumer.acknowledge(message)
    return [number_of(message) for message in messages]


def read_all(server, topic, count, name="audit", quiet_ms=500):
    """Waits for `count` messages, and returns their numbers with those of any that follow."""
    with connected(server) as client:
        consumer = client.subscribe(topic, name, initial_position=EARLIEST)
        return take(consumer, count) + drain(consumer, quiet_ms)


def segments(server):
    files = glob.glob(os.path.join(server.folder, "log", "*.seg"))
    return sorted(files, key=lambda path: int(pathlib.Path(path).stem))


def find(path, needle, within=-1):
    """Offset of the last occurrence in the file, or in so many bytes at its beginning."""
    with open(path, "rb") as file:
        at = file.read(within).rfind(needle)
    assert at >= 0, (path, needle)
    return at


def overwrite(path, offset, data):
    with open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def refused(server):
    """Standard error of a start that must fail, without any change in the folder."""
    before = listing(server.folder)
    command = [BINARY, "standalone", "--data-dir", server.folder]
    command += ["--set", f"brokerServicePort={server.port}", "--set", f"webServicePort={server.web_port}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=5)
    assert done.returncode == 1, done
    last = done.stderr.strip().splitlines()[-1]
    assert last.startswith("hulse: "), done.stderr
    assert "panicked" not in done.stderr and "backtrace" not in done.stderr, done.stderr
    assert server.folder in last, "the file is named as an operator finds it: " + last
    assert listing(server.folder) == before
    return last


def listing(folder):
    return sorted(str(path.relative_to(folder)) for path in pathlib.Path(folder).rglob("*") if path.name != "LOCK")


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def metric(server, name):
    lines = server.get("/metrics", raw=True).splitlines()
    return sum(float(line.rsplit(" ", 1)[1]) for line in lines if line.startswith((name + " ", name + "{")))


def lines_with(server, *words):
    return [line for line in server.log_text().splitlines() if all(word in line for word in words)]


# --- torn tails and damage -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("hurt", ["cut behind", "garbage behind", "cut within", "garbled", "header garbled"])
def test_a_hurt_tail_costs_the_last_commit_at_most(serve, hurt):
    """Cut short, it counts as never written. Garbled, it was acknowledged: its message keeps its place until somebody steps over it."""
    server = serve().start()
    lost = ["recovery found a lost entry at the end of a ledger", "an entry cannot be read", "the last entry cannot be read"]
    for expected in ["corruption in the log", *lost] if "garbled" in hurt else ["the last commit of the log is incomplete"]:
        server.announce(expected)
    last = 20
    with connected(server) as client:
        client.subscribe("torn", "audit").close()
        publish(client, "torn", range(last))
    while True:
        # Written in one go after everything else has come to rest.
        time.sleep(1.2)
        began = time.monotonic()
        with connected(server) as client:
            publish(client, "torn", [last])
        newest, text = segments(server)[-1], b"m:%06d:" % last
        until(lambda: find(newest, b"HCMT", 8 << 20) > find(newest, text, 8 << 20), what="the mark behind the last commit")
        server.kill9()
        # From half a second on the metadata know how far the log was, and one without its end is refused.
        if time.monotonic() - began < 0.4:
            break
        server.start()
        last += 1
    at = find(newest, text)
    behind = (at + 200) // 4096 * 4096 + 4096
    if hurt == "cut behind":
        os.truncate(newest, behind)
    elif hurt == "garbage behind":
        overwrite(newest, behind, random.randbytes(3 * 4096 + 77))
    elif hurt == "cut within":
        os.truncate(newest, at + 100)
    elif hurt == "garbled":
        overwrite(newest, at + 50, b"#!#!#!")
    else:
        overwrite(newest, at // 4096 * 4096 + 8, b"\xff" * 8)
    server.start()
    seen = read_all(server, "torn", last + 1 if hurt.endswith("behind") else last)
    assert seen[:last] == list(range(last))
    assert seen[last:] == ([last] if hurt.endswith("behind") else []), hurt
    with connected(server) as client:
        publish(client, "torn", [last + 1])
    if "garbled" in hurt:
        with connected(server) as client:
            consumer = client.subscribe("torn", "audit")
            until(lambda: server.get(TENANT + "torn/stats")["subscriptions"]["audit"].get("unreadablePosition"), what="the failed read")
            assert drain(consumer) == []
        named = server.get(TENANT + "torn/stats")["subscriptions"]["audit"]["unreadablePosition"]
        line = lines_with(server, "an entry cannot be read", named)[-1]
        assert "step over it with `hulse admin topics skip --count 1 --subscription audit persistent://public/default/torn`" in line
        assert server.call("POST", TENANT + "torn/subscription/audit/skip/1")[0] == 204
    assert read_all(server, "torn", 1) == [last + 1]


@pytest.mark.long
@pytest.mark.parametrize("where", ["sealed", "active"])
def test_damage_in_the_middle_is_reported_and_never_skipped(serve, where):
    server = serve()
    for expected in ("corruption in the log", "entry is corrupt", "an entry cannot be read"):
        server.announce(expected)
    server.start()
    size, count = (200, 40) if where == "active" else (1 << 20, 70)
    with connected(server) as client:
        for topic in ("hurt", "sound"):
            client.subscribe(topic, "sub", initial_position=EARLIEST).close()
        ids = publish(client, "hurt", range(count), size)
        publish(client, "sound", range(1000, 1000 + count))
    server.kill9() if where == "active" else server.stop()
    file = segments(server)[0]
    assert (where == "sealed") == (len(segments(server)) > 1)
    damaged = find(file, b"m:000010:") + 60
    overwrite(file, damaged, b"#!#!#!")
    server.start()

    with connected(server) as client:
        consumer = client.subscribe("hurt", "sub")
        assert take(consumer, 10) + drain(consumer, 1000) == list(range(10)), "up to the damage"
        before, errors, began = cpu_seconds(server.process.pid), len(server.log_text().splitlines()), time.monotonic()
        with pytest.raises(pulsar.Timeout):
            consumer.receive(3000)
        assert cpu_seconds(server.process.pid) - before < 0.5
        assert len(server.log_text().splitlines()) - errors <= (time.monotonic() - began) + 2, "no flood"
        reported = lines_with(server, "ERROR", os.path.basename(file), '"offset":')
        offsets = [int(line.split('"offset":')[1].split(",")[0].split("}")[0]) for line in reported]
        assert any(damaged - 512 <= offset <= damaged for offset in offsets), reported
        # Behind it, and beside it, everything is there.
        reader = client.create_reader("hurt", ids[11], start_message_id_inclusive=True)
        assert [number_of(reader.read_next(5000)) for _ in range(count - 11)] == list(range(11, count))
        publish(client, "hurt", [count])
        assert number_of(reader.read_next(5000)) == count
        sound = client.subscribe("sound", "sub")
        assert take(sound, count) + drain(sound) == list(range(1000, 1000 + count))
        stats = server.get(TENANT + "hurt/stats")
        assert stats["subscriptions"]["sub"]["msgBacklog"] == count + 1 - 10, "it still counts"
        # An operator decides to go on without it.
        consumer.seek(ids[11])
        until(lambda: take(consumer, 1) == [count], what="the last message")
        assert drain(consumer) == []
    server.stop()


@pytest.mark.long
def test_scrubbing_finds_damage_that_nobody_reads(serve):
    server = serve(localScrubBytesPerSecond=1 << 30)
    server.announce("corrupt")
    server.start()
    with connected(server) as client:
        client.subscribe("hurt", "sub", initial_position=EARLIEST).close()
        publish(client, "hurt", range(70), 1 << 20)
    server.stop()
    file = segments(server)[0]
    overwrite(file, find(file, b"m:000010:") + 60, b"#!#!#!")
    server.settings |= {"localScrubInterval": 1}
    server.start()
    until(lambda: "scrubbing found corrupt entries" in server.log_text(), what="the finding")


@pytest.mark.long
def test_a_lost_block_harms_only_its_own_topic(serve):
    """The block held all that the log had of one topic: it may have had a message there, and goes on behind it."""
    server = serve()
    lost = ["recovery found a lost entry at the end of a ledger", "an entry cannot be read", "the last entry cannot be read"]
    for expected in ["corruption in the log", *lost]:
        server.announce(expected)
    server.start()
    topics = [f"t{number}" for number in range(30)]
    with connected(server) as client:
        for number, topic in enumerate(topics):
            client.subscribe(topic, "sub", initial_position=EARLIEST).close()
            publish(client, topic, [number])
            time.sleep(0.01)
    server.kill9()
    file = segments(server)[-1]
    block = find(file, numbered(15)) // 4096 * 4096
    overwrite(file, block, bytes(4096))
    server.start()
    with connected(server) as client:
        for number, topic in enumerate(topics):
            if number != 15:
                consumer = client.subscribe(topic, "sub")
                assert take(consumer, 1) + drain(consumer, 300) == [number], topic
                consumer.close()
    assert server.get("/admin/v2/brokers/health", raw=True) == "ok"
    assert lines_with(server, "ERROR", os.path.basename(file), f'"offset":{block}'), server.log_text()
    with connected(server) as client:
        publish(client, "t15", [115])
        consumer = client.subscribe("t15", "sub")
        assert drain(consumer) == []
        assert server.call("POST", TENANT + "t15/subscription/sub/skip/1")[0] == 204
        assert take(consumer, 1) + drain(consumer) == [115]


# --- files that are missing, newer, or of two times --------------------------------------------------------------------


def filled(serve, topics=("kept",)):
    """A stopped server with something in its folder."""
    server = serve().start()
    with connected(server) as client:
        for topic in topics:
            # Without a subscription, the messages may be trimmed whenever the topic is opened again.
            client.subscribe(topic, "audit").close()
            publish(client, topic, range(5))
    server.stop()
    return server


def test_a_missing_metadata_store_is_refused(serve):
    server = filled(serve)
    whole = os.path.join(server.folder, "metadata")
    shutil.move(whole, server.folder + ".away")
    text = refused(server)
    assert "metadata" in text and "restore" in text and "--wipe-data" in text, text
    os.mkdir(whole)
    assert "restore" in refused(server)
    os.rmdir(whole)
    shutil.move(server.folder + ".away", whole)
    server.start()
    assert read_all(server, "kept", 5) == list(range(5))


def test_a_missing_log_is_refused(serve):
    server = filled(serve)
    for what in ("log", "log/" + os.path.basename(segments(server)[-1])):
        path = os.path.join(server.folder, what)
        shutil.move(path, server.folder + ".away")
        text = refused(server)
        assert "log" in text and ("restore" in text or "put it back" in text), text
        shutil.move(server.folder + ".away", path)
    server.start()
    assert read_all(server, "kept", 5) == list(range(5))


def test_a_missing_segment_is_refused(serve):
    server = serve().start()
    with connected(server) as client:
        client.subscribe("kept", "audit").close()
        publish(client, "kept", range(140), 1 << 20)
    server.stop()
    assert len(segments(server)) == 3
    *older, newest = segments(server)
    for file in [*older, newest]:
        os.rename(file, server.folder + ".away")
        text = refused(server)
        if file == newest:
            # Only the metadata store knows that there was one.
            assert "in segment 3: it is an older copy" in text and "put the file back" in text, text
        else:
            assert file in text and "put it back" in text, text
        os.rename(server.folder + ".away", file)
    server.start()
    assert read_all(server, "kept", 140) == list(range(140))


@pytest.mark.long
@pytest.mark.parametrize("how", ["stop", "kill9"])
def test_a_lost_segment_is_given_up_only_when_that_is_asked_for(serve, how):
    """The newest one, which was begun after the last start."""
    server = serve().start()
    for expected in ("continuing despite data loss, as requested", "the last entry cannot be read", "an entry cannot be read"):
        server.announce(expected)
    with connected(server) as client:
        for topic in ("early", "kept", "late"):
            client.subscribe(topic, "audit", initial_position=EARLIEST).close()
        publish(client, "early", range(5))
        publish(client, "kept", range(140), 1 << 20)
        publish(client, "late", range(5))
    assert len(segments(server)) == 3
    # The end of the log is recorded in the background, as "log segment commit". A later write shows that the record is committed.
    store = pathlib.Path(server.folder, "metadata", "metadata.db")
    until(lambda: re.search(rb"\d{4} 3 \d", store.read_bytes()), what="the record of the third segment")
    assert server.call("PUT", "/admin/v2/namespaces/public/later")[0] == 204
    server.stop() if how == "stop" else server.kill9()
    lost = segments(server)[-1]
    os.rename(lost, server.folder + ".away")
    text = refused(server)
    assert "in segment 3: it is an older copy" in text and "put the file back" in text and "--accept-log-loss" in text, text
    server.arguments = ["--accept-log-loss"]
    server.start()
    assert lines_with(server, "WARN", "continuing despite data loss, as requested", "in segment 3: it is")
    # What is left can be read, and every topic takes messages.
    assert read_all(server, "early", 5) == list(range(5))
    kept = read_all(server, "kept", 101)
    assert 100 < len(kept) < 140 and kept == list(range(len(kept)))
    with connected(server) as client:
        for topic in ("early", "kept", "late"):
            reader = client.create_reader(topic, pulsar.MessageId.latest)
            [new] = publish(client, topic, [500])
            assert number_of(reader.read_next(5000)) == 500
            reader.close()
        if how == "stop":
            # The topic knows what was there. It is not skipped by itself: a seek goes on behind it.
            consumer = client.subscribe("late", "audit")
            with pytest.raises(pulsar.Timeout):
                consumer.receive(1000)
            consumer.seek(new)
            consumer.close()
    assert read_all(server, "late", 1) == [500]
    server.stop()
    # The loss is accepted once and for all.
    server.arguments = []
    server.start()
    assert read_all(server, "early", 1) == [500]


def test_newer_formats_are_refused(serve):
    server = filled(serve)
    segment = segments(server)[-1]
    store = os.path.join(server.folder, "metadata", "metadata.db")
    for path, offset, newer in ((segment, 8, struct.pack("<I", 99)), (store, 8, struct.pack(">I", 99))):
        block = pathlib.Path(path).read_bytes()[:4096]
        overwrite(path, offset, newer)
        if path == segment:
            changed = bytearray(pathlib.Path(path).read_bytes()[:4096])
            changed[12:16] = bytes(4)
            overwrite(path, 12, struct.pack("<I", crc32c(changed)))
        text = refused(server)
        assert path in text and "99" in text and "newer" in text, text
        overwrite(path, 0, block)
    server.start()
    assert read_all(server, "kept", 5) == list(range(5))


def test_foreign_files_are_refused_or_left_alone(serve):
    server = filled(serve)
    server.announce("ignoring an unexpected file in the log directory")
    for name in ("log/notes.txt", "log/99x.seg", "metadata/readme", "holiday.jpg"):
        pathlib.Path(server.folder, name).write_text("not ours")
    pathlib.Path(server.folder, "log/77.seg").write_text("not ours")
    text = refused(server)
    assert "77.seg" in text and "not a segment of this log" in text
    os.unlink(os.path.join(server.folder, "log/77.seg"))
    server.start()
    assert read_all(server, "kept", 5) == list(range(5))
    assert pathlib.Path(server.folder, "log/notes.txt").read_text() == "not ours"


@pytest.mark.parametrize("name", ["metadata/metadata.db", "log/1.seg", "FORMAT"])
@pytest.mark.parametrize("how", ["empty", "noise", "half"])
def test_a_ruined_file_is_refused_with_its_name(serve, name, how):
    server = filled(serve)
    path = os.path.join(server.folder, name)
    whole = pathlib.Path(path).read_bytes()
    ruined = {"empty": b"", "noise": random.randbytes(50_000), "half": whole[: len(whole) // 2]}[how]
    if (name, how) == ("log/1.seg", "half"):
        ruined = whole[:100]  # Half of a segment is more than all that was written into it.
    pathlib.Path(path).write_bytes(ruined)
    text = refused(server)
    assert path in text and "restore" in text, text
    pathlib.Path(path).write_bytes(whole)
    server.start()
    assert read_all(server, "kept", 5) == list(range(5))


@pytest.mark.long
def test_an_older_copy_of_one_half_is_refused(serve, tmp_path):
    server = filled(serve, ["kept"])
    for half in ("metadata", "log"):
        shutil.copytree(os.path.join(server.folder, half), tmp_path / "old" / half)
    server.start()
    with connected(server) as client:
        publish(client, "kept", range(5, 10))
        client.subscribe("later", "audit").close()
        publish(client, "later", range(5))
    server.stop()
    for half in ("metadata", "log"):
        path = os.path.join(server.folder, half)
        shutil.move(path, tmp_path / "new")
        shutil.copytree(tmp_path / "old" / half, path)
        text = refused(server)
        assert "older" in text and "restore" in text, text
        shutil.rmtree(path)
        shutil.move(tmp_path / "new", path)
    server.start()
    assert read_all(server, "kept", 10) == list(range(10))
    assert read_all(server, "later", 5) == list(range(5))


def test_older_metadata_are_used_only_when_that_is_asked_for(serve, tmp_path):
    """What came since is forgotten, and what comes next is not mixed up with it."""
    server = serve().start()
    # What the older metadata name may have been deleted since.
    for expected in ("continuing despite data loss, as requested", "the last entry cannot be read"):
        server.announce(expected)
    with connected(server) as client:
        client.subscribe("kept", "audit", initial_position=EARLIEST).close()
        publish(client, "kept", range(5))
    server.stop()
    store = os.path.join(server.folder, "metadata", "metadata.db")
    shutil.copy(store, tmp_path / "old")
    server.start()
    with connected(server) as client:
        publish(client, "kept", range(5, 10))
        for number in range(5):
            publish(client, f"later{number}", range(5))
    assert server.call("PUT", "/admin/v2/namespaces/public/later")[0] == 204
    server.kill9()
    shutil.copy(tmp_path / "old", store)
    text = refused(server)
    assert "older copy" in text and "restore" in text and "--accept-metadata-loss" in text, text
    server.arguments = ["--accept-metadata-loss"]
    server.start()
    assert "public/later" not in server.get("/admin/v2/namespaces/public")
    with connected(server) as client:
        publish(client, "kept", range(100, 105))
        client.subscribe("later0", "audit", initial_position=EARLIEST).close()
        publish(client, "later0", range(200, 205))
    assert read_all(server, "kept", 10) == [*range(5), *range(100, 105)]
    server.stop()
    # The loss is accepted once and for all.
    server.arguments = []
    server.start()
    assert read_all(server, "later0", 5) == list(range(200, 205))


def test_a_metadata_store_that_cannot_be_written_ends_the_process(serve):
    """So that whoever watches over it starts it again."""
    server = serve()
    for expected in ("metadata store stopped", "metadata session lost", "topic closed without storing its final state"):
        server.announce(expected)
    # The server records the end of the log twice a second, so that write may meet the failure too.
    server.announce("cannot record the end of the log in the metadata store")
    # A file beyond the limit that is set below is an error then, not a signal.
    server.host = Host("127.0.0.1", ("env", "--ignore-signal=XFSZ"))
    server.start()
    with connected(server) as client:
        client.subscribe("kept", "audit").close()
        publish(client, "kept", range(5))
    wide = {"adminRoles": ["x" * 50_000], "allowedClusters": ["standalone"]}
    made = []
    with contextlib.suppress(OSError, http.client.HTTPException):
        while server.call("PUT", f"/admin/v2/tenants/wide{len(made)}", wide)[0] == 204:
            made.append(f"wide{len(made)}")
            if len(made) == 1:
                size = os.path.getsize(os.path.join(server.folder, "metadata", "metadata.db"))
                resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE, (size, size))
    assert server.process.wait(10) == 1
    assert lines_with(server, "hulse: cannot go on without the metadata store", "restart once"), server.log_text()
    server.start()
    assert set(made) <= set(server.get("/admin/v2/tenants"))
    assert read_all(server, "kept", 5) == list(range(5))


def test_halves_of_two_nodes_are_refused(serve):
    first, second = filled(serve), filled(serve)
    shutil.rmtree(os.path.join(first.folder, "log"))
    shutil.copytree(os.path.join(second.folder, "log"), os.path.join(first.folder, "log"))
    text = refused(first)
    assert "restore" in text, text


def test_a_folder_without_permission_and_a_file_in_its_place(serve, tmp_path):
    server = serve()
    pathlib.Path(server.folder).write_text("a file")
    command = [BINARY, "standalone", "--data-dir", server.folder]
    done = subprocess.run(command, capture_output=True, text=True, timeout=5)
    assert done.returncode == 1 and server.folder in done.stderr, done
    if os.geteuid() == 0:
        return  # Root may read everything.
    os.mkdir(tmp_path / "closed", 0o000)
    done = subprocess.run(command[:3] + [str(tmp_path / "closed")], capture_output=True, text=True, timeout=5)
    assert done.returncode == 1 and "Permission denied" in done.stderr, done


# --- hostile bytes ---------------------------------------------------------------------------------------------------


class Bystander(threading.Thread):
    """An honest client that must not notice anything."""

    def __init__(self, server):
        super().__init__(daemon=True)
        self.server, self.stopping, self.sent, self.seen, self.slowest, self.error = server, False, 0, [], 0.0, None

    def run(self):
        try:
            with connected(self.server) as client:
                consumer = client.subscribe("honest", "sub", initial_position=EARLIEST)
                producer = client.create_producer("honest", send_timeout_millis=5000)
                while not self.stopping:
                    started = time.monotonic()
                    producer.send(numbered(self.sent))
                    self.sent += 1
                    message = consumer.receive(5000)
                    consumer.acknowledge(message)
                    self.seen.append((number_of(message), message.redelivery_count()))
                    self.slowest = max(self.slowest, time.monotonic() - started)
        except Exception as error:  # noqa: BLE001
            self.error = error

    def finish(self):
        self.stopping = True
        self.join(20)
        assert self.error is None, self.error
        assert self.sent > 10 and self.seen == [(number, 0) for number in range(self.sent)]
        return self.slowest


def throw(port, data, keep=None):
    """Sends bytes and reads what comes; or, with `keep`, leaves the connection open there."""
    try:
        peer = socket.create_connection(("127.0.0.1", port), 5)
        peer.settimeout(0.05)
        with contextlib.suppress(OSError):
            peer.sendall(data)
        if keep is not None:
            keep.append(peer)
            return
        with contextlib.suppress(OSError):
            while peer.recv(1 << 16):
                pass
        peer.close()
    except OSError:
        pass


def connect_frame():
    body = wire.field(1, "x") + wire.field(4, 21)
    message = wire.field(1, wire.CONNECT) + wire.field(wire.CONNECT, body)
    return struct.pack(">II", len(message) + 4, len(message)) + message


def test_hostile_bytes_hurt_nobody_else(serve):
    server = serve(keepAliveIntervalSeconds=2).start()
    bystander = Bystander(server)
    bystander.start()
    until(lambda: bystander.sent > 10)
    rss = server.rss_mb()
    dice = random.Random(5)
    connect = connect_frame()
    half_open = []
    for port in (server.port, server.web_port):
        for _ in range(60):
            throw(port, dice.randbytes(dice.choice((1, 4, 8, 9, 200, 70_000))))
        for size in (0, 1, 3, 4, 0x7FFFFFFF, 0xFFFFFFFF, 5 << 20, 6 << 20):
            throw(port, struct.pack(">I", size) + dice.randbytes(3000))
            throw(port, struct.pack(">II", size, size) + dice.randbytes(3000))
            throw(port, connect + struct.pack(">II", size, dice.choice((0, 1, size))) + dice.randbytes(3000))
        for _ in range(40):
            throw(port, connect + struct.pack(">II", 104, 100) + dice.randbytes(100))
            throw(port, connect[: dice.randrange(len(connect))], half_open)
            throw(port, connect + connect)
        # A large frame that never comes: the memory for it must not be taken before it is there.
        for _ in range(60):
            throw(port, connect + struct.pack(">II", 5 << 20, 20) + b"x" * 1000, half_open)
    throw(server.port, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    for request in (
        b"GET " + b"/x" * 50_000 + b" HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\n" + b"A: b\r\n" * 20_000 + b"\r\n",
        b"PUT /admin/v2/tenants/x HTTP/1.1\r\nHost: x\r\nContent-Length: 999999999999\r\n\r\n" + b"{" * 100_000,
        b"PUT /admin/v2/tenants/x HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n" + b"ffffffffff\r\n" + b"[" * 9,
        b"GET /admin/v2/persistent/%00/%ff/..%2f HTTP/1.1\r\nHost: x\r\n\r\n",
    ):
        throw(server.web_port, request)
    for body in (b"[" * 3_000_000, b'{"a":' * 100_000, b"\xff" * 1000, b"", b"null"):
        for path in ("/admin/v2/tenants/x", "/admin/v2/namespaces/public/y", TENANT + "z/partitions"):
            http_client = http.client.HTTPConnection("127.0.0.1", server.web_port, timeout=5)
            with contextlib.suppress(OSError, http.client.HTTPException):
                http_client.request("PUT", path, body, {"Content-Type": "application/json"})
                assert http_client.getresponse().status < 500, (path, body[:10])
            http_client.close()
    # Peers that do not finish their handshake are shown the door; nobody else is.
    def closed(peer):
        try:
            peer.settimeout(0.001)
            return peer.recv(1 << 16) == b""
        except TimeoutError:
            return False
        except OSError:
            return True

    until(lambda: sum(map(closed, half_open[:40])) >= 38, 15, "half handshakes to be closed")
    print(f"slowest round trip {bystander.finish() * 1000:.0f} ms, {server.rss_mb() - rss:.0f} MB more")
    assert server.rss_mb() - rss < 60
    for peer in half_open:
        peer.close()


@pytest.mark.long
def test_thousands_of_connections_come_and_go(serve):
    server = serve().start()
    bystander = Bystander(server)
    bystander.start()
    until(lambda: bystander.sent > 10)
    # Each shard has descriptors of its own.
    descriptors = len(os.listdir(f"/proc/{server.process.pid}/fd"))
    rss = server.rss_mb()
    connect = connect_frame()
    for port in (server.port, server.web_port):
        for number in range(3000):
            peer = socket.create_connection(("127.0.0.1", port), 5)
            if number % 3 == 0:
                peer.sendall(connect[: number % len(connect)])
            elif number % 3 == 1:
                # Reset instead of a polite end.
                peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                peer.sendall(connect)
            peer.close()
            if number % 250 == 0:
                # Memory is for those that are there at once, and a busy machine must not make them thousands.
                until(lambda: metric(server, "pulsar_active_connections") < 50, 30, "the last connections to go")
    bystander.finish()
    until(lambda: metric(server, "pulsar_active_connections") == 0, 10, "all connections to go")
    assert server.rss_mb() - rss < 20
    until(lambda: len(os.listdir(f"/proc/{server.process.pid}/fd")) < descriptors + 20, 10, "all sockets to be closed")


# --- stopping --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("signals", [1, 2])
def test_a_stop_under_load_is_quick_and_clean(serve, signals):
    server = serve().start()
    receipts, stopping = [], threading.Event()
    with connected(server) as client:
        client.subscribe("load", "audit").close()
        producer = client.create_producer("load", batching_enabled=False, block_if_queue_full=True, send_timeout_millis=0)
        consumer = client.subscribe("load", "other", initial_position=EARLIEST)

        def load():
            number = 0
            while not stopping.is_set():
                producer.send_async(numbered(number), lambda r, _, n=number: r == pulsar.Result.Ok and receipts.append(n))
                number += 1

        def eat():
            while not stopping.is_set():
                with contextlib.suppress(pulsar.PulsarException):
                    consumer.acknowledge(consumer.receive(200))

        threads = [threading.Thread(target=work) for work in (load, eat)]
        for thread in threads:
            thread.start()
        until(lambda: len(receipts) > 3000)
        began = time.monotonic()
        for _ in range(signals):
            server.process.send_signal(signal.SIGTERM)
        assert server.process.wait(20) == 0
        assert time.monotonic() - began < 5
        stopping.set()
        server.start()
        for thread in threads:
            thread.join(20)
        producer.flush()
    seen = read_all(server, "load", len(receipts), quiet_ms=1000)
    assert set(receipts) <= set(seen)
    assert list(dict.fromkeys(seen)) == sorted(set(seen)), "in order, apart from repetitions"


def test_a_stop_during_the_start(serve):
    server = filled(serve)
    for delay_ms in range(0, 60, 4):
        server.start(wait=False)
        time.sleep(delay_ms / 1000)
        server.process.send_signal(signal.SIGTERM)
        code = server.process.wait(10)
        # Before the handler is in place the signal ends the process as it ends any other.
        assert code in (0, -signal.SIGTERM), code
    server.start()
    assert read_all(server, "kept", 5) == list(range(5))


def test_a_stop_with_a_peer_that_does_not_read(serve):
    server = serve().start()
    with connected(server) as client:
        publish(client, "stuck", range(60), 1 << 20)
    stuck = wire.Connection(server.port)
    stuck.subscribe("persistent://public/default/stuck", "sub")
    stuck.flow(1000)
    slow_http = socket.create_connection(("127.0.0.1", server.web_port))
    slow_http.sendall(b"PUT /admin/v2/tenants/x HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n{")
    idle_http = socket.create_connection(("127.0.0.1", server.web_port))
    time.sleep(0.5)
    began = time.monotonic()
    server.stop()
    assert time.monotonic() - began < 8
    for peer in (stuck.socket, slow_http, idle_http):
        peer.close()


def test_ports_in_use(serve):
    server = serve().start()
    for key in ("brokerServicePort", "webServicePort"):
        taken = server.port if key == "brokerServicePort" else server.web_port
        other = serve(None)
        other.port, other.web_port = (taken, free_port()) if key == "brokerServicePort" else (free_port(), taken)
        command = [BINARY, "standalone", "--data-dir", other.folder, "--set", f"brokerServicePort={other.port}"]
        done = subprocess.run(command + ["--set", f"webServicePort={other.web_port}"], capture_output=True, text=True)
        assert done.returncode == 1 and key in done.stderr and str(taken) in done.stderr
        assert not os.path.exists(other.folder), "nothing is created for a start that fails"
