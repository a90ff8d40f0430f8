"""`hulse client` and `hulse perf` against the real server, and against what the official client sends and reads."""

import json
import os
import pty
import re
import signal
import stat
import subprocess
import time

import pulsar
import pytest

from certificates import Authority
from hulse import BINARY, Server, free_port, until

TOPIC = "persistent://public/default/"


def tool(*arguments, timeout=60, said="", **environment):
    """Exit code, standard output, standard error."""
    command = [BINARY, *[str(argument) for argument in arguments]]
    environment = {**os.environ, **environment}
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, input=said, env=environment)
    return done.returncode, done.stdout, done.stderr


def client(server, command, *arguments):
    code, out, err = tool("client", "--url", server.url, command, *arguments)
    assert (code, err) == (0, ""), (out, err)
    return out


def perf(server, command, *arguments):
    """The aggregated line of a run that ends by itself."""
    code, out, err = tool("perf", command, "-u", server.url, "--json", "--warmup-time=0" if command == "produce" else "-i10", *arguments)
    assert code == 0, (out, err)
    lines = [json.loads(line) for line in out.splitlines()]
    assert lines[-1]["kind"] == "aggregated"
    return lines[-1]


def without_times(text):
    return re.sub(r"publishTime:\[\d{13}\]", "publishTime:[T]", text)


def got(key, properties, content):
    return f"----- got message -----\npublishTime:[T], eventTime:[0], key:[{key}], properties:[{properties}], content:{content}\n"


def test_produce_and_consume_print_what_the_original_prints(server, tmp_path):
    (tmp_path / "file").write_bytes(b"from a file")
    client(server, "consume", "t", "-s", "s", "-p", "Earliest", "-n", "0", "--help")
    out = client(server, "produce", "t", "-m", "hello,world", "-f", tmp_path / "file", "-k", "k1", "-p", "b=2,a=1")
    assert out == "3 messages successfully produced\n"
    out = client(server, "consume", "t", "-s", "s", "-p", "Earliest", "-n", "3")
    all_three = [got("k1", "a=1, b=2", content) for content in ("hello", "world", "from a file")]
    assert without_times(out) == "".join(all_three) + "3 messages successfully consumed\n"
    # They were acknowledged.
    client(server, "produce", "t", "-m", "a|b", "-s", "|", "-n", "2", "-db")
    out = client(server, "consume", "t", "-s", "s", "-n", "4")
    assert without_times(out) == "".join(got("null", "", c) for c in "abab") + "4 messages successfully consumed\n"


def test_read_begins_anywhere(server):
    client(server, "produce", "t", "-m", "0,1,2,3", "-db")
    out = client(server, "read", "t", "-m", "earliest", "-n", "2", "--hex")
    dump = "00000000 {:02X} " + "   " * 15 + "{}\n"
    first = [got("null", "", dump.format(0x30 + n, n)) for n in (0, 1)]
    assert without_times(out) == "".join(first) + "2 messages successfully read\n"
    reader = pulsar.Client(server.url).create_reader(TOPIC + "t", pulsar.MessageId.earliest)
    ids = [reader.read_next(5000).message_id() for _ in range(4)]
    at = f"{ids[1].ledger_id()}:{ids[1].entry_id()}"
    assert without_times(client(server, "read", "t", "-m", at, "-n", "1")).startswith(got("null", "", "2"))
    assert without_times(client(server, "read", "t", "-m", at, "-i", "-n", "1")).startswith(got("null", "", "1"))


def test_many_messages_are_only_counted_on_request(server):
    perf(server, "produce", "t", "-m", "2500", "-r", "0", "-s", "10")
    out = client(server, "consume", "t", "-s", "s", "-p", "Earliest", "-n", "2500", "--hide-content")
    assert out == "Received 1000 messages\nReceived 2000 messages\n2500 messages successfully consumed\n"


def test_the_official_client_reads_what_is_produced(server):
    official = pulsar.Client(server.url)
    for codec in ("none", "lz4", "zlib", "zstd", "snappy"):
        topic = TOPIC + codec
        consumer = official.subscribe(topic, "s")
        perf(server, "produce", topic, "-m", "300", "-r", "0", "-s", "100", "-z", codec, "-mk", "autoIncrement")
        messages = [consumer.receive(5000) for _ in range(300)]
        assert [message.partition_key() for message in messages] == [str(n) for n in range(300)]
        assert {len(message.data()) for message in messages} == {100}
    official.close()


def test_what_the_official_client_sends_is_read(server):
    official = pulsar.Client(server.url)
    codecs = pulsar.CompressionType
    for codec in (codecs.NONE, codecs.LZ4, codecs.ZLib, codecs.ZSTD, codecs.SNAPPY):
        topic = TOPIC + codec.name.lower()
        producer = official.create_producer(topic, compression_type=codec, batching_enabled=True)
        for n in range(50):
            producer.send_async(b"body %d" % n, None, partition_key="k%d" % n, properties={"n": str(n)})
        producer.flush()
        out = client(server, "consume", topic, "-s", "s", "-p", "Earliest", "-n", "50")
        expected = "".join(got(f"k{n}", f"n={n}", f"body {n}") for n in range(50))
        assert without_times(out) == expected + "50 messages successfully consumed\n"
    official.close()


def test_perf_counts_exactly(server):
    done = perf(server, "produce", "t", "-m", "10001", "-r", "0", "-s", "100", "-threads", "3", "-n", "2")
    assert (done["messages"], done["bytes"], done["failed"]) == (10001, 1000100, 0)
    assert server.get("/admin/v2/persistent/public/default/t/stats")["msgInCounter"] == 10001
    latency = done["latencyMs"]
    assert 0 < latency["p50"] <= latency["p95"] <= latency["p99"] <= latency["p99.9"] <= latency["max"]
    done = perf(server, "consume", "t", "-sp", "Earliest", "-m", "10001")
    assert (done["messages"], done["bytes"]) == (10001, 1000100)
    done = perf(server, "consume", "t", "-sp", "Earliest", "-m", "10000", "-st", "Shared", "-n", "4", "-ss", "other")
    assert done["messages"] == 10000
    done = perf(server, "read", "t", "-n", "10001")
    assert done["messages"] == 10001


@pytest.mark.parametrize("command", [["consume", "-sp", "Earliest"], ["read"]], ids=["consume", "read"])
def test_perf_fetches_nothing_before_its_clock_starts(server, command):
    topic = "/admin/v2/persistent/public/default/t"
    assert server.call("PUT", topic)[0] == server.call("PUT", f"{topic}/subscription/sub")[0] == 204
    perf(server, "produce", "t", "-m", "100", "-r", "0")
    # The clock starts when all topics are open, which here is never.
    code, _, err = tool("perf", *command, "-u", server.url, "-t", "2", "t", "public/absent/t")
    assert code == 1 and "public/absent" in err, err
    assert server.get(f"{topic}/stats")["msgOutCounter"] == 0


def test_perf_does_not_wait_for_a_thread_that_has_failed(server):
    code, _, err = tool("perf", "consume", "-u", server.url, "-t", "2", "-ioThreads", "2", "t", "public/absent/t")
    assert code == 1 and "public/absent" in err, err


def test_no_latency_is_not_taken_for_none(server):
    code, out, err = tool("perf", "produce", "-u", server.url, "t", "-m", "10", "-r", "0")
    assert code == 0 and "10 records sent" in out and "--warmup-time 0" in err


def test_perf_keeps_a_rate(server, tmp_path):
    log = tmp_path / "log.hlog"
    arguments = ["-r", "500", "-m", "1500", "-db", "-i", "1", "--warmup-time", "0", "--histogram-file", log, "t"]
    code, out, err = tool("perf", "produce", "-u", server.url, *arguments)
    assert (code, err) == (0, "")
    lines = out.splitlines()
    interval = re.compile(
        r"Throughput produced: +\d+ msg --- +[\d.]+ msg/s --- +[\d.]+ Mbit/s  --- failure +0\.0 msg/s --- Latency: mean: "
        r"+[\d.]+ ms - med: +[\d.]+ - 95pct: +[\d.]+ - 99pct: +[\d.]+ - 99\.9pct: +[\d.]+ - 99\.99pct: +[\d.]+ - Max: +[\d.]+"
    )
    assert len(lines) >= 4 and all(interval.fullmatch(line) for line in lines[:-2]), out
    sent = int(re.match(r"Aggregated throughput stats --- (\d+) records sent --- ", lines[-2])[1])
    assert sent == 1500
    assert lines[-1].startswith("Aggregated latency stats --- Latency: mean: ")
    assert len(log.read_text().splitlines()) >= 4
    # A message is due every 2 ms. A pause only delays some of them, so the most punctual one of each half shows the rate.
    times = re.findall(r"publishTime:\[(\d+)\]", client(server, "read", "t", "-m", "earliest", "-n", sent))
    starts_ms = [int(published_ms) - 2 * index for index, published_ms in enumerate(times)]
    assert abs(min(starts_ms[:750]) - min(starts_ms[750:])) <= 10


def test_perf_ends_after_its_duration(server):
    began = time.monotonic()
    done = perf(server, "produce", "t", "-r", "500", "-time", "3")
    assert time.monotonic() - began >= 3 and 0 < done["messages"] <= 1500 and done["failed"] == 0


def test_partitions(server):
    assert server.call("PUT", "/admin/v2/persistent/public/default/p/partitions", 4)[0] == 204
    done = perf(server, "produce", "p", "-m", "5000", "-r", "0", "-s", "100", "-bm", "100")
    assert done["messages"] == 5000
    stats = [server.get(f"/admin/v2/persistent/public/default/p-partition-{n}/stats") for n in range(4)]
    counts = [partition["msgInCounter"] for partition in stats]
    assert sum(counts) == 5000 and min(counts) >= 1000, counts
    assert perf(server, "consume", "p", "-sp", "Earliest", "-m", "5000")["messages"] == 5000
    assert perf(server, "read", "p", "-n", "5000")["messages"] == 5000
    # Keys stay together.
    client(server, "produce", "p", "-m", "x", "-k", "key", "-n", "20")
    out = client(server, "consume", "p", "-s", "sub", "-n", "20")
    assert out.count("key:[key]") == 20


def test_several_topics_by_a_regular_expression(server):
    for topic in ("in-a", "in-b", "out"):
        client(server, "produce", topic, "-m", topic)
    out = client(server, "consume", TOPIC + "in-.*", "--regex", "-s", "s", "-p", "Earliest", "-n", "2")
    assert sorted(re.findall("content:(.*)", out)) == ["in-a", "in-b"]


def test_stopping_a_tool_prints_what_it_did(server):
    client(server, "produce", "t", "-m", "one")
    command = [BINARY, "client", "--url", server.url, "consume", "t", "-s", "s", "-p", "Earliest", "-n", "0"]
    running = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert running.stdout.readline() == "----- got message -----\n"
    running.send_signal(signal.SIGINT)
    out, _ = running.communicate(timeout=30)
    assert running.returncode == 0 and out.endswith("1 messages successfully consumed\n")
    # What was printed is acknowledged.
    until(lambda: backlog(server, "t", "s") == 0, what="the acknowledgement")
    arguments = ["-r", "100", "--warmup-time", "0", "t", "--json", "-i", "1"]
    running = subprocess.Popen([BINARY, "perf", "produce", "-u", server.url, *arguments], stdout=subprocess.PIPE, text=True)
    assert json.loads(running.stdout.readline())["kind"] == "interval"
    running.send_signal(signal.SIGTERM)
    out, _ = running.communicate(timeout=30)
    assert running.returncode == 0
    assert json.loads(out.splitlines()[-1])["kind"] == "aggregated"


def backlog(server, topic, subscription):
    stats = server.get(f"/admin/v2/persistent/public/default/{topic}/stats")
    return stats["subscriptions"][subscription]["msgBacklog"]


def test_errors_name_cause_and_way_out(server):
    port = free_port()
    code, out, err = tool("client", "--url", f"pulsar://127.0.0.1:{port}", "produce", "t", "-m", "x")
    assert code == 1 and out == "0 messages successfully produced\n"
    assert f"cannot connect to 127.0.0.1:{port}: Connection refused" in err and "hulse standalone" in err
    code, out, err = tool("client", "--url", server.url, "consume", "no-tenant/no-namespace/t", "-s", "s")
    assert code == 1 and "(TopicNotFound)" in err and "Create the namespace" in err
    code, _, err = tool("client", "--url", server.web, "produce", "t", "-m", "x")
    assert code == 1 and "speaks the binary protocol" in err
    code, _, err = tool("client", "--url", f"pulsar://127.0.0.1:{server.web_port}", "produce", "t", "-m", "x")
    assert code == 1 and "port 6650" in err
    code, _, err = tool("client", "--url", server.url, "produce", "t", "-m", "x", "-n", "1001")
    assert code == 1 and "Please do not send more than 1000 messages" in err
    code, _, err = tool("perf", "consume", "-u", server.url, "t", "-n", "2")
    assert code == 1 and "Only one consumer is allowed" in err
    taken = pulsar.Client(server.url).subscribe(TOPIC + "t", "s")
    code, _, err = tool("client", "--url", server.url, "consume", "t", "-s", "s")
    assert code == 1 and "(ConsumerBusy)" in err and "Shared" in err
    taken.close()


@pytest.mark.long
def test_large_messages(server):
    done = perf(server, "produce", "t", "-m", "5", "-r", "0", "-s", 5 * 1024 * 1024 - 5000)
    assert done["messages"] == 5
    assert perf(server, "consume", "t", "-sp", "Earliest", "-m", "5")["bytes"] == 5 * (5 * 1024 * 1024 - 5000)
    code, _, err = tool("perf", "produce", "-u", server.url, "t", "-m", "1", "-s", 6 * 1024 * 1024)
    assert code == 1 and "maxMessageSize" in err


def test_chunks_of_the_official_client_are_joined(server):
    official = pulsar.Client(server.url)
    official.subscribe(TOPIC + "t", "sub").close()
    producer = official.create_producer(TOPIC + "t", batching_enabled=False, chunking_enabled=True)
    producer.send(b"x" * 12_000_000)
    producer.send(b"small")
    done = perf(server, "consume", "t", "-m", "2")
    assert done["bytes"] == 12_000_005
    # All chunks are acknowledged.
    until(lambda: backlog(server, "t", "sub") == 0, what="the acknowledgement")
    assert perf(server, "read", "t", "-n", "2")["bytes"] == 12_000_005
    official.close()


def kill_again_and_again(server, running, kills):
    """kill -9 under load, until the load has ended by itself."""
    for _ in range(kills):
        before = published(server)
        until(lambda: published(server) > before + 2000 or running.poll() is not None, what="progress")
        server.kill9()
        server.start()


def published(server):
    try:
        stats = server.get("/admin/v2/persistent/public/default/t/stats")
        return stats["msgInCounter"]
    except OSError:
        return 0


def test_nothing_with_a_receipt_is_lost_when_the_server_is_killed(server):
    messages = 60_000
    # What nobody is to get may be thrown away.
    client(server, "produce", "t", "-m", "x")
    pulsar.Client(server.url).subscribe(TOPIC + "t", "s").close()
    arguments = ["-m", str(messages), "-r", "15000", "-s", "100", "-mk", "autoIncrement", "--json", "-ml", "1M"]
    command = [BINARY, "perf", "produce", "-u", server.url, "t", *arguments]
    running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    kill_again_and_again(server, running, 3)
    out, err = running.communicate(timeout=120)
    assert running.returncode == 0, (out, err)
    assert "connection lost" in err
    done = json.loads(out.splitlines()[-1])
    assert (done["messages"], done["failed"]) == (messages, 0)
    consumer = pulsar.Client(server.url).subscribe(TOPIC + "t", "s")
    keys, missing = [], set(range(messages))
    while missing:
        keys.append(int(consumer.receive(10_000).partition_key()))
        missing.discard(keys[-1])
    # What had no receipt yet was sent again, in order: each key comes first after the one before it.
    first = list(dict.fromkeys(keys))
    assert first == sorted(first)


def test_a_consumer_comes_back_after_a_kill(server):
    client(server, "produce", "t", "-m", "before")
    command = [BINARY, "client", "--url", server.url, "consume", "t", "-s", "s", "-p", "Earliest", "-n", "0"]
    running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    contents = (line.rsplit("content:", 1)[1].strip() for line in running.stdout if "content:" in line)
    assert next(contents) == "before"
    server.kill9()
    server.start()
    client(server, "produce", "t", "-m", "after")
    # An acknowledgement without a receipt may be forgotten by a crash.
    assert next(content for content in contents if content != "before") == "after"
    running.send_signal(signal.SIGINT)
    assert running.wait(timeout=30) == 0


def test_a_topic_that_is_unloaded_meanwhile(server):
    arguments = ["-m", "20000", "-r", "10000", "-s", "100", "-mk", "autoIncrement", "--json", "t"]
    command = [BINARY, "perf", "produce", "-u", server.url, *arguments]
    client(server, "produce", "t", "-m", "x")
    consume = [BINARY, "client", "--url", server.url, "consume", "t", "-s", "s", "-p", "Latest", "-n", "0"]
    consumer = subprocess.Popen(consume, stdout=subprocess.PIPE, text=True)
    until(lambda: "s" in server.get("/admin/v2/persistent/public/default/t/stats")["subscriptions"], what="the consumer")
    running = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    for _ in range(3):
        # It counts from the last time it was opened.
        until(lambda: published(server) > 1000 or running.poll() is not None, what="progress")
        assert server.call("PUT", "/admin/v2/persistent/public/default/t/unload")[0] == 204
    done = json.loads(running.communicate(timeout=60)[0].splitlines()[-1])
    assert (done["messages"], done["failed"]) == (20000, 0)
    missing = set(range(20000))
    for line in consumer.stdout:
        if key := re.search(r"key:\[(\d+)\]", line):
            missing.discard(int(key[1]))
        if not missing:
            break
    consumer.send_signal(signal.SIGINT)
    assert consumer.wait(timeout=30) == 0


def test_silence_is_not_the_end_of_a_connection(configured):
    server = configured(keepAliveIntervalSeconds=1)
    client(server, "produce", "t", "-m", "one")
    command = [BINARY, "client", "--url", server.url, "consume", "t", "-s", "s", "-p", "Earliest", "-n", "2"]
    running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert running.stdout.readline() == "----- got message -----\n"
    # The server asks, and would close after the second question without an answer.
    asked = time.monotonic()
    until(lambda: time.monotonic() - asked > 3.5, what="the questions")
    client(server, "produce", "t", "-m", "two")
    out, err = running.communicate(timeout=30)
    assert out.endswith("content:two\n2 messages successfully consumed\n") and err == ""


@pytest.mark.parametrize("kind", ["Shared", "Failover", "Key_Shared"])
def test_subscription_types(server, kind):
    arguments = ["-st", kind, "-n", "3", "-m", "3000", "-sp", "Earliest"]
    perf(server, "produce", "t", "-m", "3000", "-r", "0", "-s", "10", "-mk", "random", "-db")
    assert perf(server, "consume", "t", *arguments)["messages"] == 3000


def test_whoever_reads_may_leave(server, tmp_path):
    """As `| head` does. A tool ends quietly then, and a server goes on."""
    client(server, "produce", "t", "-m", "a,b,c")
    at = ["--url", server.url]
    for arguments in [
        ["keys"],
        ["shell", "help"],
        ["client", *at, "consume", "t", "-s", "s", "-p", "Earliest", "-n", "0"],
        ["client", *at, "read", "t", "-m", "earliest", "-n", "0"],
        ["perf", "produce", "t", "-u", server.url, "-i", "1"],
    ]:
        # The reader leaves first, or the tool could write all its messages into the pipe and wait for more.
        reading, writing = os.pipe()
        os.close(reading)
        running = subprocess.Popen([BINARY, *arguments], stdout=writing, stderr=subprocess.PIPE, text=True)
        os.close(writing)
        assert (running.wait(timeout=30), running.stderr.read()) == (0, ""), arguments
    # What nobody has read is not acknowledged.
    assert "content:a" in client(server, "consume", "t", "-s", "s")
    other = Server(tmp_path / "other").start(wait=False)
    other.process.stdout.close()
    until(other.healthy, what="the health check")
    other.stop()


def test_hints_lead_on(server):
    code, _, err = tool("client", "--url", server.url, "produce", "tenant/namespace/t", "-m", "x")
    assert code == 1
    for command in re.findall("^hulse admin (.*)$", err, re.MULTILINE):
        assert tool("admin", "--admin-url", server.web, *command.split()) == (0, "", "")
    client(server, "produce", "tenant/namespace/t", "-m", "x")
    code, _, err = tool("client", "-u", f"pulsar://localhost:{free_port()}", "produce", "t", "-m", "x")
    assert code == 1 and "with -u pulsar://" in err


def test_splitting_what_looks_like_one_message_causes_a_warning(server):
    for arguments, count, warns in [
        (['{"a":1,"b":2}'], 2, True),
        (["Hello, world"], 2, True),
        (['{"a":1,"b":2}', "--separator", ""], 1, False),
        (["a, b", "--separator", ","], 2, False),
        (["a,b"], 2, False),
    ]:
        code, out, err = tool("client", "--url", server.url, "produce", "t", "-m", *arguments)
        assert (code, out, "`--separator ''`" in err) == (0, f"{count} messages successfully produced\n", warns), arguments


def test_a_message_is_escaped_for_a_terminal_but_not_for_a_pipe(server):
    server.call("PUT", "/admin/v2/persistent/public/default/t/subscription/kept")
    client(server, "produce", "t", "-m", "a\x1b[2J", "-k", "k\n")
    assert without_times(client(server, "read", "t", "-m", "earliest")).startswith(got(r"k\n", "", "a\x1b[2J"))
    screen, terminal = pty.openpty()
    subprocess.run([BINARY, "client", "--url", server.url, "read", "t", "-m", "earliest"], stdout=terminal, check=True, timeout=60)
    shown = b""
    while b"2J" not in shown:
        shown += os.read(screen, 4096)
    os.close(screen)
    os.close(terminal)
    assert rb"content:a\u001b[2J" in shown


def test_a_secret_key_that_ends_in_a_newline_causes_a_warning(tmp_path):
    key, text = tmp_path / "secret.key", "QUJD" * 11
    key.write_text(text + "\n")
    code, token, err = tool("tokens", "create", "-sk", key, "-s", "admin")
    assert code == 0 and "ends in a newline" in err and text not in err
    # As in Pulsar, the key is the file's bytes.
    assert tool("tokens", "validate", "-sk", f"data:,{text}", "-i", said=token)[0] == 1
    provider = "org.apache.pulsar.broker.authentication.AuthenticationProviderToken"
    settings = {"authenticationEnabled": "true", "authenticationProviders": provider, "tokenSecretKey": f"file://{key}"}
    server = Server(tmp_path / "data", settings=settings, headers={"Authorization": f"Bearer {token.strip()}"}).start()
    server.stop()
    (warning,) = server.unannounced()
    assert "ends in a newline" in warning and "tokenSecretKey" in warning


def test_tokens_are_made_shown_and_checked(tmp_path):
    secret, private, public, other = (tmp_path / name for name in ("secret", "private", "public", "other"))
    other.write_bytes(b"0" * 32)
    for command in (
        ["create-secret-key", "--output", secret],
        ["create-key-pair", "-a", "ES256", "--output-private-key", private, "--output-public-key", public],
    ):
        assert tool("tokens", *command) == (0, "", "")
    assert len(secret.read_bytes()) == 32
    assert [stat.S_IMODE(path.stat().st_mode) for path in (secret, private)] == [0o600, 0o600]
    for signing, checking in ((["-sk", secret], ["-sk", secret]), (["-pk", private], ["-pk", f"file://{public}"])):
        code, token, _ = tool("tokens", "create", *signing, "-s", "alice", "-e", "1h", "-hs", "kid=7")
        assert code == 0
        code, shown, _ = tool("tokens", "show", TOKEN=token)
        header, claims = map(json.loads, shown.split("---"))
        assert (code, header["kid"], claims["sub"]) == (0, "7", "alice") and 3500 < claims["exp"] - time.time() <= 3600
        assert tool("tokens", "validate", *checking, "-i", said=token) == (0, f"{{sub=alice, exp={claims['exp']}}}\n", "")
        code, out, err = tool("tokens", "validate", "-sk", other, "-i", said=token)
        assert (code, out) == (1, "") and "not valid" in err
    for arguments, code, reason in (
        (["create", "-s", "a"], 1, "Either --secret-key or --private-key needs to be passed"),
        (["create", "-sk", secret], 2, "--subject"),
        (["create", "-sk", secret, "-s", "a", "-e", "5x"], 2, "such as 30d"),
        (["create", "-sk", secret, "-s", "a", "-a", "HS512"], 1, "HS512 does not fit the key, which is for HS256"),
        (["validate", "-pk", public, "-a", "RS256", "a.b.c"], 1, "RS256 does not fit the key"),
        (["show"], 1, "`TOKEN` environment variable"),
        (["validate", "-sk", tmp_path / "none.key", "a.b.c"], 1, "cannot read the key"),
    ):
        ended, out, err = tool("tokens", *arguments)
        assert (ended, out) == (code, "") and reason in err, (arguments, err)


def test_a_secured_server_lets_in_who_shows_the_right_things(configured, tmp_path):
    authority, port = Authority(tmp_path / "certificates"), free_port()
    certificate, key = authority.sign("broker")
    secret, token, forged = tmp_path / "secret", tmp_path / "token", tmp_path / "forged"
    for file, of in ((token, secret), (forged, tmp_path / "other")):
        tool("tokens", "create-secret-key", "-o", of)
        file.write_text(tool("tokens", "create", "-sk", of, "-s", "alice")[1])
    configured(
        brokerServicePortTls=port,
        tlsCertificateFilePath=certificate,
        tlsKeyFilePath=key,
        authenticationEnabled="true",
        authenticationProviders="org.apache.pulsar.broker.authentication.AuthenticationProviderToken",
        tokenSecretKey=f"file://{secret}",
        headers={"Authorization": f"Bearer {token.read_text().strip()}"},
    )
    conf = tmp_path / "client.conf"
    conf.write_text(
        f"brokerServiceUrl=pulsar+ssl://localhost:{port}\n"
        f"tlsTrustCertsFilePath={authority.certificate(authority.name)}\n"
        "authPlugin=org.apache.pulsar.client.impl.auth.AuthenticationToken\n"
        f"authParams=file://{token}\n"
    )
    stranger = Authority(tmp_path / "others", "others").certificate("others")
    for options, reason in (
        ([], None),
        (["--url", f"pulsar+ssl://127.0.0.1:{port}"], None),
        (["--auth-params", f"exec:cat {token}"], None),
        (["--auth-params", f"file://{forged}"], "--auth-plugin token"),
        (["--auth-plugin", "none"], "--auth-plugin token"),
        (["--trust-cert-file", stranger], "--trust-cert-file FILE"),
        (["--url", f"pulsar://localhost:{port}"], "pulsar+ssl://"),
    ):
        code, out, err = tool("client", *options, "produce", "t", "-m", "hello", PULSAR_CLIENT_CONF=str(conf))
        assert (code, reason is None or reason in err) == (0 if reason is None else 1, True), (options, out, err)
        assert token.read_text().strip() not in err and forged.read_text().strip() not in err
    code, out, err = tool("client", "--conf-file", conf, "consume", "t", "-s", "s", "-p", "Earliest", "-n", "3")
    assert code == 0 and out.count("content:hello") == 3, (out, err)
    run = ["-m", "5000", "-r", "0", "-s", "1000", "--warmup-time=0"]
    code, out, err = tool("perf", "produce", "-cf", conf, "load", *run)
    assert code == 0 and "5000 records sent" in out, (out, err)
