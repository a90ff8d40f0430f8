"""`hulse admin` against the real server."""

import json
import os
import re
import shlex
import subprocess

import pulsar

import pytest
from certificates import openssl
from hulse import BINARY, free_port


def admin(server, *arguments, stdin="", program=(BINARY, "admin")):
    """Exit code, standard output, standard error."""
    command = [*program, "--admin-url", server.web, *arguments]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=120)
    return done.returncode, done.stdout, done.stderr


# Command line, and what it prints: whole if it ends with a line break, else a part; `!`: refused with this reason.
VERBS = """
clusters list -> standalone\\n
clusters list -c -> standalone(*)\\n
clusters get standalone -> "serviceUrl" :
clusters create other --url http://other:8080 --broker-url pulsar://other:6650 -> \\n
clusters get other -> "brokerServiceUrl" : "pulsar://other:6650"
clusters delete other -> \\n
clusters get other -> ! Cluster does not exist
tenants list -> public\\n
tenants create t -r boss -> \\n
tenants get t -> "allowedClusters" : [ "standalone" ]
tenants update t -r boss,aide -> \\n
tenants get t -> "boss"
tenants create t -> ! Tenant already exist
namespaces create t/n -b 8 -> \\n
namespaces list t -> t/n\\n
namespaces bundles t/n -> "numBundles" : 8
namespaces policies t/n -> "replication_clusters" : [ "standalone" ]
namespaces set-retention t/n -t 3h -s 10G -> \\n
namespaces get-retention t/n -> "retentionTimeInMinutes" : 180
namespaces remove-retention t/n -> \\n
namespaces get-retention t/n -> null\\n
namespaces set-message-ttl t/n -ttl 1m -> \\n
namespaces get-message-ttl t/n -> 60\\n
namespaces set-backlog-quota t/n -l 10M -p producer_exception -> \\n
namespaces get-backlog-quotas t/n -> destination_storage    BacklogQuotaImpl(limit=10485760, limitSize=10485760,
namespaces set-dispatch-rate t/n -md 5 -> \\n
namespaces get-dispatch-rate t/n -> "dispatchThrottlingRateInMsg" : 5
namespaces grant-permission t/n --role boss --actions produce,consume -> \\n
namespaces permissions t/n -> boss    [
namespaces revoke-permission t/n --role boss -> \\n
namespaces set-deduplication t/n --enable -> \\n
namespaces get-deduplication t/n -> true\\n
namespaces remove-deduplication t/n -> \\n
namespaces set-property t/n -k a -v b -> \\n
namespaces get-property t/n -k a -> b\\n
namespaces get-properties t/n -> {\\n  "a" : "b"\\n}\\n
namespaces get-clusters t/n -> standalone\\n
topics create persistent://t/n/one -m a=b -> \\n
topics create t/n/one -> ! This topic already exists
topics create-partitioned-topic t/n/two -p 2 -> \\n
topics list t/n -> persistent://t/n/one\\n
topics list-partitioned-topics t/n -> persistent://t/n/two\\n
topics get-partitioned-topic-metadata t/n/two -> "partitions" : 2
topics update-partitioned-topic t/n/two -p 3 -> \\n
topics get-properties t/n/one -> a    b\\n
topics lookup t/n/one -> pulsar://
topics partitioned-lookup t/n/two -> persistent://t/n/two-partition-2    pulsar://
topics create-subscription t/n/one -s s -m earliest -> \\n
topics subscriptions t/n/one -> s\\n
topics stats t/n/one -> "subscriptions" : {
topics stats-internal t/n/one -> "ledgers" : [ ]
topics skip t/n/one -s s -n 1 -> Skipped 0 messages\\n
topics clear-backlog t/n/one -s s -> \\n
topics reset-cursor t/n/one -s s -t 1h -> \\n
topics reset-cursor t/n/one -s s -m latest -> \\n
topics unsubscribe t/n/one -s s -> \\n
topics unsubscribe t/n/one -s s -> ! Subscription s not found
topics last-message-id t/n/one -> "ledgerId" :
topics compaction-status t/n/one -> Compaction has not been run for persistent://t/n/one since broker startup\\n
topics unload t/n/one -> \\n
topicPolicies set-max-producers t/n/one -p 7 -> \\n
topicPolicies get-max-producers t/n/one -> 7\\n
topicPolicies remove-max-producers t/n/one -> \\n
topics set-message-ttl t/n/one -t 1m -> \\n
topics get-message-ttl t/n/one -> 60\\n
schemas upload t/n/one -f crates/tools/admin-cli/tests/schema.json -> \\n
schemas get t/n/one -> "type" : "STRING"
schemas delete t/n/one -> \\n
topics terminate t/n/one -> Topic successfully terminated at
topics delete t/n/one -> \\n
topics delete-partitioned-topic t/n/two -> \\n
topics stats t/n/one -> ! not found
resourcegroups create g -mp 7 -> \\n
resourcegroups list -> g\\n
resourcegroups get g -> "publishRateInMsgs" : 7
resourcegroups delete g -> \\n
brokers list standalone -> :
brokers leader-broker -> "serviceUrl" :
brokers healthcheck -> ok\\n
brokers list-dynamic-config -> allowAutoTopicCreation\\n
brokers get-runtime-config -> clusterName    standalone\\n
brokers version -> .
broker-stats topics -> {
namespaces delete t/n -> \\n
tenants delete t -> \\n
tenants get t -> ! Tenant does not exist
"""


@pytest.mark.long
def test_verbs_print_what_the_originals_print(server):
    wrong = []
    for line in VERBS.strip().splitlines():
        command, expected = line.split(" -> ")
        code, out, err = admin(server, *shlex.split(command))
        if expected.startswith("! "):
            reason = expected.removeprefix("! ")
            fine = code == 1 and out == "" and re.match(f"Reason: .*{re.escape(reason)}", err) and err.count(reason) == 1
        else:
            text = expected.replace("\\n", "\n")
            fine = code == 0 and err == "" and (out == "" if text == "\n" else text in out)
        if not fine:
            wrong.append(f"{line}\n    {code} {out[:300]!r} {err[:300]!r}")
    assert not wrong, "\n".join(wrong)


def test_messages_questions_formats_and_names(server, tmp_path):
    topic = "persistent://public/default/t"
    subprocess.run([BINARY, "client", "--url", server.url, "produce", topic, "-m", "hello,world", "-p", "a=1"], check=True, capture_output=True)
    assert admin(server, "topics", "create-subscription", topic, "-s", "s", "-m", "earliest")[0] == 0
    code, out, err = admin(server, "topics", "peek-messages", topic, "-s", "s", "-n", "5")
    assert (code, err) == (0, "") and re.match(r"(Batch )?Message ID: \d+:\d+", out), (out, err)
    assert "\na    1\n" in out and "|hello           |" in out and "|world           |" in out, out
    code, out, _ = admin(server, "topics", "examine-messages", topic, "-i", "earliest")
    assert code == 0 and "|hello           |" in out
    # Nobody answers, somebody says no, somebody says yes.
    backlog = ["namespaces", "clear-backlog", "public/default"]
    for answer, expected in (("", 2), ("n\n", 2), ("what\ny\n", 0)):
        assert admin(server, *backlog, stdin=answer)[:2] == (0, "")
        stats = json.loads(admin(server, "topics", "stats", topic, "-gpb")[1])
        assert (stats["subscriptions"]["s"]["msgBacklog"] > 0) == (expected > 0)
    assert json.loads(admin(server, "--output", "json", "tenants", "list")[1]) == ["public", "pulsar"]
    assert re.search(r"^numBundles +4$", admin(server, "--output=table", "namespaces", "bundles", "public/default")[1], re.MULTILINE)
    link = tmp_path / "pulsar-admin"
    link.symlink_to(os.path.abspath(BINARY))
    assert admin(server, "tenants", "list", program=[link])[:2] == (0, "public\npulsar\n")


def test_a_shell_completes_verbs():
    script = f"PATH={os.path.dirname(os.path.abspath(BINARY))}:$PATH; source <(hulse completion bash)\n"
    for words, expected in ((["hulse", "adm"], ["admin"]), (["pulsar-admin", "topics", "get-mess"], None)):
        typed = " ".join(words)
        ask = f"COMP_WORDS=({typed}); COMP_CWORD={len(words) - 1}; _hulse; echo ${{COMPREPLY[@]}}"
        out = subprocess.run(["bash", "-c", script + ask], capture_output=True, text=True, check=True).stdout.split()
        assert out == (expected or ["get-message-by-id", "get-message-id", "get-message-id-by-index"]), out


def test_errors_name_the_command_that_helps(server):
    for command in ("tenants create t", "namespaces create t/n", "topics create-partitioned-topic t/n/two -p 2", "topics create t/n/one"):
        assert admin(server, *command.split())[0] == 0
    for command, suggested in [
        ("topics stats t/n/two", "topics partitioned-stats persistent://t/n/two"),
        ("topics stats-internal t/n/two", "topics partitioned-stats-internal persistent://t/n/two"),
        ("topics partitioned-stats t/n/one", "topics stats persistent://t/n/one"),
        ("topics stats t/n/none", "topics list t/n"),
        ("topics unsubscribe t/n/one -s none", "topics subscriptions persistent://t/n/one"),
        ("topics create u/n/one", "tenants create u"),
        ("topics create u/n/one", "namespaces create u/n"),
        ("namespaces create v/n", "tenants create v"),
        ("namespaces delete t/n", "topics list t/n"),
        ("tenants delete t", "namespaces list t"),
        ("clusters get none", "clusters list"),
        ("topics delete t/n/two", "topics delete-partitioned-topic persistent://t/n/two"),
    ]:
        code, out, err = admin(server, *command.split())
        assert (code, out, len(err.splitlines())) == (1, "", 2) and f"`hulse admin {suggested}`" in err, (command, err)
        assert admin(server, *suggested.split())[0] == 0, suggested


def test_json_output_is_one_document(server):
    def document(command):
        code, out, err = admin(server, *command.split(), "--output", "json")
        assert (code, err) == (0, ""), command
        return json.loads(out)

    assert document("topics create-subscription t -s s") == {}
    subprocess.run([BINARY, "client", "--url", server.url, "produce", "t", "-m", "a,b"], check=True, capture_output=True)
    assert document("topics list public/default") == ["persistent://public/default/t"]
    assert [message["payload"] for message in document("topics peek-messages t -s s -n 5")] == ["a", "b"]
    assert document("topics compaction-status t")["status"] == "NOT_RUN"
    assert document("topics delete t") == {"deleted": ["t"], "failed": {}}


def test_control_characters_from_the_server_are_escaped(server):
    value, escaped = "a\x1b[2J\x9b\nb", r"a\u001b[2J\u009b\nb"
    assert server.call("PUT", "/admin/v2/persistent/public/default/t", {"note": value})[0] == 204
    for output in ("text", "table", "json"):
        code, out, _ = admin(server, "topics", "get-properties", "t", "--output", output)
        assert code == 0 and escaped in out, out
    assert json.loads(out) == {"note": value}


def test_a_self_signed_certificate_is_trusted(configured, tmp_path):
    certificate, key, port, web_port = tmp_path / "certificate.pem", tmp_path / "key.pem", free_port(), free_port()
    openssl("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost", "-keyout", key, "-out", certificate)
    server = configured(brokerServicePortTls=port, webServicePortTls=web_port, tlsCertificateFilePath=certificate, tlsKeyFilePath=key)
    official = pulsar.Client(f"pulsar+ssl://localhost:{port}", tls_trust_certs_file_path=str(certificate))
    official.create_producer("t").send(b"x")
    official.close()
    trusting = ["--tls-trust-cert-path", str(certificate), "topics", "list", "public/default"]
    assert admin(server, "--admin-url", f"https://localhost:{web_port}", *trusting) == (0, "persistent://public/default/t\n", "")
    code, _, err = admin(server, "--admin-url", f"https://127.0.0.1:{web_port}", *trusting)
    assert code == 1 and "--tls-enable-hostname-verification=false" in err, err
