"""The Helm chart and the compose files: rendered by their tools, and then run as processes by `containers`."""

import pathlib
import re
import shutil
import ssl
import subprocess

import pulsar
import pytest
import rocketmq_support
from certificates import Authority, openssl
from containers import PACKAGING, Deployment, compose_services, hook, pods, render_chart, tool
from every_protocol import publish_amqp, publish_kafka, publish_mqtt
from hulse import BINARY

TOKENS = "org.apache.pulsar.broker.authentication.AuthenticationProviderToken"
KEY = "k" * 44
PRODUCTION_NODES = ["-f", PACKAGING / "helm/values-production-nodes.yaml"]


def hulse(*arguments):
    done = subprocess.run([BINARY, *arguments], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def admin_token():
    return hulse("tokens", "create", "--secret-key", f"data:,{KEY}", "--subject", "admin")


def exchange(url, payload=b"hello", **options):
    client = pulsar.Client(url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error), **options)
    try:
        consumer = client.subscribe("t", "s")
        client.create_producer("t", batching_enabled=False).send(payload)
        assert consumer.receive(60_000).data() == payload
    finally:
        client.close()


def test_a_standalone_server_with_tls_only_and_keys_from_secrets(tmp_path):
    authority = Authority(tmp_path / "certificates")
    certificate, key = (pathlib.Path(path).read_text() for path in authority.sign("broker"))
    secrets = {"tls": {"tls.crt": certificate, "tls.key": key}, "jwt": {"key": f"data:,{KEY}"}}
    config = {
        "advertisedAddress": "127.0.0.1",
        "maxMessageSize": 10485760,
        "brokerServicePort": "",
        "webServicePort": "",
        "brokerServicePortTls": 6651,
        "webServicePortTls": 8443,
        "tlsCertificateFilePath": "/secrets/tls/tls.crt",
        "tlsKeyFilePath": "/secrets/tls/tls.key",
        "authenticationEnabled": True,
        "authenticationProviders": [TOKENS],
    }
    env = [{"name": "PULSAR_PREFIX_tokenSecretKey", "valueFrom": {"secretKeyRef": {"name": "jwt", "key": "key"}}}]
    resources = render_chart(tmp_path, {"config": config, "secrets": ["tls"], "env": env})
    assert "maxMessageSize=10485760" in resources["ConfigMap", "demo"]["data"]["standalone.conf"].splitlines()
    assert [port["port"] for port in resources["Service", "demo"]["spec"]["ports"]] == [8443, 6651]
    with Deployment(tmp_path, pods(resources, secrets)) as running:
        running.start()
        url, trusted = f"pulsar+ssl://{running.address('demo.apps.svc', 6651)}", authority.certificate("authority")
        token = admin_token()
        authentication = pulsar.AuthenticationToken(token)
        exchange(url, bytes(6 << 20), tls_trust_certs_file_path=trusted, authentication=authentication)
        options = ["--admin-url", f"https://{running.address('demo.apps.svc', 8443)}", "--tls-trust-cert-path", trusted]
        options += ["--auth-plugin", "token", "--auth-params", token]
        assert hulse("admin", *options, "topics", "lookup", "t") == url
        assert running.complaints_about_keys() == []


def test_a_standalone_server_advertises_its_service_by_default(tmp_path):
    (container,) = pods(render_chart(tmp_path, {}), {})
    assert container.variables["PULSAR_PREFIX_advertisedAddress"] == "demo.apps.svc"
    assert container.probes == [("http", 8080, f"/status.html{query}") for query in ("", "?state=serving", "")]


@pytest.mark.long
@pytest.mark.parametrize(("store", "members"), [("etcd", 3), ("zookeeper", 1)])
def test_the_chart_runs_a_cluster(tmp_path, store, members):
    resources = render_chart(tmp_path, {"mode": "cluster", "metadata": {"store": store, "replicas": members}})
    budgets = sorted(name for kind, name in resources if kind == "PodDisruptionBudget")
    assert budgets == ["demo-autorecovery", "demo-bookie", "demo-broker", "demo-metadata", "demo-proxy"]
    with Deployment(tmp_path, pods(resources, {})) as running:
        running.start()
        exchange(f"pulsar://{running.address('demo.apps.svc', 6650)}")
        admin = ["admin", "--admin-url", f"http://{running.address('demo.apps.svc', 8080)}"]
        assert len(hulse(*admin, "brokers", "list", "demo").splitlines()) == 3
        assert len(hulse(*admin, "bookies", "list-bookies").split('"bookieId"')) == 1 + 3
        # The init container of a restarted pod does not bring back what was deleted, and needs only a quorum.
        hulse(*admin, "topics", "delete", "--force", "t")
        hulse(*admin, "namespaces", "delete", "public/default")
        if members > 1:
            running.kill("demo-metadata-0")
        running.stop("demo-bookie-0")
        running.start("demo-bookie-0")
        assert hulse(*admin, "namespaces", "list", "public") == ""
        assert running.complaints_about_keys() == []


@pytest.mark.long
def test_the_charts_etcd_requires_its_password_also_from_a_member_that_has_lost_its_volume(tmp_path):
    def render(is_enabled):
        values = {"mode": "nodes", "node": {"replicas": 1}, "proxy": {"replicas": 0}}
        values["metadata"] = {"authentication": {"enabled": is_enabled, "secret": "etcd"}}
        return render_chart(tmp_path, values)

    def secrets(password):
        return {"etcd": {"etcd.yaml": f"user: root\npassword: {password}"}}

    def run_hook(resources, password):
        running.run_once(hook(resources, secrets(password), "demo-authentication"))

    def etcdctl(*words):
        return tool("etcdctl", "--endpoints", running.address("demo-metadata-0.demo-metadata.apps.svc", 2379), *words)

    enabled, disabled = render(True), render(False)
    read = ["get", "--keys-only", "/admin/clusters/demo"]
    with Deployment(tmp_path, pods(enabled, secrets("first"))) as running:
        running.start()
        for _ in range(2):
            run_hook(enabled, "first")
        members = set(etcdctl("--user=root:first", "member", "list").splitlines())
        running.kill("demo-metadata-0")
        running.processes["demo-metadata-0"].wait()
        shutil.rmtree(tmp_path / "demo-metadata-0/data")
        running.start_until_it_runs("demo-metadata-0")
        (new,) = set(etcdctl("--user=root:first", "member", "list").splitlines()) - members
        assert ", started, demo-metadata-0," in new
        assert etcdctl("--user=root:first", *read).split() == ["/admin/clusters/demo"]
        with pytest.raises(ValueError, match="user name is empty"):
            etcdctl(*read)
        exchange(f"pulsar://{running.address('demo.apps.svc', 6650)}")

        for password, reason in [("second", "authentication failed"), ("'quoted'", "only letters, digits")]:
            with pytest.raises(AssertionError, match=reason):
                run_hook(enabled, password)
        for _ in range(2):
            run_hook(disabled, "first")
        assert etcdctl(*read).split() == ["/admin/clusters/demo"]
        run_hook(enabled, "second")
        assert etcdctl("--user=root:second", *read).split() == ["/admin/clusters/demo"]


def test_the_chart_uses_an_existing_metadata_store(tmp_path):
    metadata = {"url": "etcd:https://etcd:2379", "configPath": "/secrets/etcd/client.yaml"}
    values = {"mode": "cluster", "metadata": metadata, "secrets": ["etcd"], "proxy": {"replicas": 0}}
    resources = render_chart(tmp_path, values | {"broker": {"secrets": ["jwt"]}})
    assert resources["Service", "demo"]["spec"]["selector"]["app.kubernetes.io/component"] == "broker"
    containers = pods(resources, {"etcd": {"client.yaml": ""}, "jwt": {"key": ""}})
    assert {container.command[1] for container in containers} == {"autorecovery", "bookie", "broker"}
    for container in containers:
        role = container.command[1]
        assert "metadataStoreConfigPath=/secrets/etcd/client.yaml" in container.files[f"/etc/hulse/{role}.conf"]
        assert "--metadata-store-config-path=/secrets/etcd/client.yaml" in container.initialize
        assert "/secrets/etcd/client.yaml" in container.files
        assert ("/secrets/jwt/key" in container.files) == (role == "broker")


def test_the_chart_refuses_values_that_cannot_work(tmp_path):
    overlapping = {"kafka": True, "rocketmq": True, "nodePorts": {"kafka": 31002, "rocketmq": 31000}}
    for values, reason in [
        ({"mode": "clustered"}, "expected standalone or cluster"),
        ({"mode": "cluster", "config": {"maxTenants": 1}}, "use broker.config"),
        ({"mode": "cluster", "bookie": {"replicas": 1}}, "a ledger needs 2 bookies"),
        ({"mode": "cluster", "metadata": {"replicas": 2}}, "expected 1, 3 or 5"),
        ({"mode": "cluster", "metadata": {"store": "oxia"}}, "expected etcd or zookeeper"),
        ({"mode": "nodes", "metadata": {"authentication": {"enabled": True}}}, "needs metadata.authentication.secret"),
        ({"mode": "nodes", "metadata": {"authentication": {"secret": "s"}, "store": "zookeeper"}}, "chart's own etcd"),
        ({"tls": {"enabled": True}}, "needs tls.secret"),
        ({"tls": {"enabled": "false"}}, "boolean"),
        ({"authentication": {"enabled": True}}, "needs authentication.secret"),
        ({"authentication": {"enabled": True, "secret": "s"}, "monitoring": {"podMonitor": True}}, "needs a token"),
        ({"resources": {"limits": {"memory": "512m"}}}, "at least 86Mi"),
        ({"protocols": {"externalDomain": "example.com"}}, "use config.advertisedAddress"),
        ({"mode": "nodes", "protocols": {"nodePorts": {"kafka": 31000}}}, "needs protocols.kafka"),
        ({"mode": "nodes", "protocols": overlapping}, "at least 3 apart"),
        ({"metadata": {"restoring": True}}, "for mode nodes or cluster"),
        ({"mode": "nodes", "zones": {"enabled": True}}, "set serviceAccount.create"),
        ({"console": {"ingress": {"host": "hulse.test"}}}, "set authentication.enabled"),
        ({"tls": {"certificate": {"issuerRef": {"name": "ca"}}}}, "needs tls.enabled"),
        ({"podTemplate": {"securityContext": {"runAsUser": 1}}}, "`metadata` and `spec`, not securityContext"),
    ]:
        with pytest.raises(ValueError, match=reason):
            render_chart(tmp_path, values)


def test_the_chart_refuses_security_values_that_would_have_no_effect(tmp_path):
    for mode, path, value in [
        # These are values of Apache's chart.
        ("cluster", "auth.authentication.enabled", "true"),
        ("standalone", "auth.authentication.jwt.enabled", "true"),
        ("cluster", "auth.authorization.enabled", "true"),
        ("cluster", "tls.proxy.enabled", "true,tls.enabled=true"),
        ("cluster", "certs.internal_issuer.enabled", "true"),
        ("cluster", "proxy.ingress.tls.enabled", "true"),
        ("cluster", "broker.configData.authenticationEnabled", "true"),
        ("cluster", "broker.extraEnvs[0].name", "PULSAR_PREFIX_tokenSecretKey"),
        ("cluster", "zookeeper.configData.PULSAR_EXTRA_OPTS", "-Dzookeeper.client.secure=true"),
        ("cluster", "broker.securityContext.privileged", "false"),
        # These are misspelled or misplaced.
        ("cluster", "authentication.enable", "true"),
        ("cluster", "broker.config.PULSAR_PREFIX_authenticationEnabled", "true"),
        ("standalone", "broker.config.authenticationEnabled", "true"),
        ("nodes", "broker.config.authenticationEnabled", "true"),
        ("nodes", "bookie.config.tlsClientAuthentication", "true"),
        ("cluster", "node.config.authenticationEnabled", "true"),
        ("nodes", "broker.podTemplate.spec.securityContext.runAsUser", "1"),
        ("standalone", "service.loadBalancerSourceRanges[0]", "192.0.2.0/24"),
    ]:
        with pytest.raises(ValueError, match=f"concern security.*: {re.escape(path.split('[')[0])}\\. Remove"):
            render_chart(tmp_path, {"mode": mode}, "--set", f"{path}={value}")


def test_the_chart_names_other_values_that_have_no_effect(tmp_path):
    shared = {"tlsProtocols": "TLSv1.3"}
    values = {"mode": "cluster", "anchor": shared, "x-secrets": ["jwt"], "global": {"a": 1}, "author": "me"}
    values |= {"broker": {"replicaCount": 5, "config": shared}, "auth": {"authentication": {"enabled": False}}}
    annotations = render_chart(tmp_path, values)["Service", "demo"]["metadata"]["annotations"]
    assert annotations == {"hulse/ignored-values": "auth.authentication.enabled, author, broker.replicaCount"}


def test_the_memory_limit_follows_from_that_of_the_container(tmp_path):
    for values, budget, request in [
        ({"memory": "2Gi"}, "2GB", "2Gi"),
        ({"resources": {"limits": {"memory": "1.5Gi"}}}, "1152MB", "1.5Gi"),
        ({"resources": {"limits": {"memory": 1 << 30}}}, "768MB", 1 << 30),
        ({"resources": {"limits": {"memory": "1G"}, "requests": {"memory": "600M"}}}, "715MB", "600M"),
    ]:
        (container,) = render_chart(tmp_path, values)["StatefulSet", "demo"]["spec"]["template"]["spec"]["containers"]
        assert container["args"][-2:] == ["--memory-limit", budget]
        assert container["resources"] == values.get("resources", {}) | {"requests": {"cpu": "500m", "memory": request}}


def test_listeners_in_the_keys_get_service_ports(tmp_path):
    config = {"mqttListeners": ["mqtt://0.0.0.0:1884", "ws://127.0.0.1:8083"], "listeners": "PLAINTEXT://:19092"}
    resources = render_chart(tmp_path, {"config": config, "protocols": {"amqp": True, "mqtt": True}})
    assert {port["port"] for port in resources["Service", "demo"]["spec"]["ports"]} == {6650, 8080, 1884, 19092, 5672}


@pytest.mark.long
@pytest.mark.parametrize(("mode", "role"), [("standalone", "standalone"), ("cluster", "broker"), ("nodes", "node")])
def test_the_switches_secure_every_protocol(tmp_path, mode, role):
    authority, is_cluster = Authority(tmp_path / "certificates"), mode != "standalone"
    trusted = authority.certificate("authority")
    files = dict(zip(["tls.crt", "tls.key", "ca.crt"], [*authority.sign("server"), trusted], strict=True))
    key = tmp_path / "signing.key"
    hulse("tokens", "create-secret-key", "--base64", "--output", key)
    token, stranger = (hulse("tokens", "create", "--secret-key", key, "--subject", user) for user in ("admin", "joe"))
    secrets = {
        "hulse-tls": {name: pathlib.Path(path).read_text() for name, path in files.items()},
        "hulse-jwt": {"secret.key": key.read_text(), "broker.token": token + "\n"},
        "hulse-etcd": {"etcd.yaml": "user: root\npassword: secret\n"},
    }
    protocols = dict.fromkeys(["kafka", "mqtt", "amqp", "rocketmq"], True) | {"externalDomain": "test" * is_cluster}
    values = {"mode": mode, "protocols": protocols, "metadata": {"replicas": 1}}
    values |= {"broker": {"replicas": 2}, "node": {"replicas": 2}}
    resources = render_chart(tmp_path, values, "-f", PACKAGING / "helm/values-production.yaml")
    containers = pods(resources, secrets)
    with_key = {container.command[1] for container in containers if "/secrets/hulse-jwt/secret.key" in container.files}
    assert with_key == {role}
    assert [port["port"] for port in resources["Service", "demo"]["spec"]["ports"]] == (
        [8443, 6651] if is_cluster else [5671, 8443, 9093, 8883, 6651, 9877]
    )
    with Deployment(tmp_path, containers) as running:
        running.start()
        if is_cluster:
            running.run_once(hook(resources, secrets, "demo-authentication"))
        url = f"pulsar+ssl://{running.address('demo.apps.svc', 6651)}"
        exchange(url, tls_trust_certs_file_path=trusted, authentication=pulsar.AuthenticationToken(token))
        admin = ["--admin-url", f"https://{running.address('demo.apps.svc', 8443)}", "--tls-trust-cert-path", trusted]
        for credentials in ([], ["--auth-plugin", "token", "--auth-params", stranger]):
            with pytest.raises(AssertionError, match="Reason: .*([Aa]uth|super)"):
                hulse("admin", *admin, *credentials, "tenants", "list")

        service = "demo-protocols.apps.svc" if is_cluster else "demo.apps.svc"
        brokers = [f"demo-{role}-0.test", f"demo-{role}-1.test"] if is_cluster else [service]
        publish_mqtt(running.address(service, 8883), token, trusted)
        publish_amqp(f"amqps://token:{token}@{running.address(service, 5671)}", trusted)
        for kafka, rocketmq in [(9093, 9877), (9094, 9878)][: 1 + is_cluster]:
            advertised = publish_kafka(running.address(service, kafka), token, trusted)
            assert advertised == {running.address(broker, kafka) for broker in brokers}
            address, tls = running.address(service, rocketmq), ssl.create_default_context(cafile=trusted)
            client = rocketmq_support.Client(int(address.split(":")[1]), token, "unused", tls)
            assert address.encode() in client.must(rocketmq_support.ROUTE, topic="r").body
            rocketmq_support.succeeded(client.send("r", b"hello"))
            client.close()
        assert running.complaints_about_keys() == []
        assert running.strict_warnings() == []


@pytest.mark.long
@pytest.mark.parametrize("more", [("-f", "authentication.yaml"), ("--env-file", "zookeeper.env")], ids=["etcd", "zk"])
def test_the_compose_file_runs_a_cluster(tmp_path, more):
    token, (option, file) = admin_token(), more
    options = ["-f", PACKAGING / "cluster/compose.yaml", option, PACKAGING / "cluster" / file]
    with Deployment(tmp_path, compose_services(*options, HULSE_SECRET_KEY=KEY, HULSE_ADMIN_TOKEN=token)) as running:
        running.start()
        url = f"pulsar://{running.address('proxy', 6650)}"
        if file == "authentication.yaml":
            exchange(url, authentication=pulsar.AuthenticationToken(token))
            with pytest.raises(AssertionError, match="Reason: .*[Aa]uth"):
                hulse("admin", "--admin-url", f"http://{running.address('proxy', 8080)}", "tenants", "list")
        else:
            exchange(url)
        assert running.complaints_about_keys() == []


@pytest.mark.long
def test_the_compose_file_of_nodes_runs_a_cluster(tmp_path):
    with Deployment(tmp_path, compose_services("-f", PACKAGING / "cluster/nodes.yaml")) as running:
        exchange(f"pulsar://{running.start().address('proxy', 6650)}")
        assert running.complaints_about_keys() == []


def test_the_secured_compose_files_pass_the_strict_check(tmp_path):
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    names = ["-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost"]
    names += ["-addext", "basicConstraints=critical,CA:FALSE"]
    openssl("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", 365, "-keyout", key, "-out", certificate, *names)
    files = [f"--file={PACKAGING}/cluster/{name}.yaml" for name in ("nodes", "secure", "etcd-tls")]
    secrets = {"HULSE_CERTIFICATE": certificate.read_text(), "HULSE_PRIVATE_KEY": key.read_text()}
    with Deployment(tmp_path, compose_services(*files, HULSE_SECRET_KEY=KEY, **secrets)) as running:
        assert running.start("metadata").strict_warnings() == []


def test_only_the_pods_of_the_release_reach_the_bookie_of_a_node(tmp_path):
    resources = render_chart(tmp_path, {"mode": "nodes"})
    assert {name for kind, name in resources if kind == "StatefulSet"} == {"demo-metadata", "demo-node"}
    _, anyone = resources["NetworkPolicy", "demo-node"]["spec"]["ingress"]
    assert anyone == {"ports": [{"port": "http"}, {"port": "pulsar"}]}
    assert "annotations" not in resources["Service", "demo"]["metadata"]


def test_production_nodes_need_separate_hosts_and_complete_replicas(tmp_path):
    resources = render_chart(tmp_path, {}, *PRODUCTION_NODES)
    pod = resources["StatefulSet", "demo-node"]["spec"]["template"]["spec"]
    assert list(pod["affinity"]["podAntiAffinity"]) == ["requiredDuringSchedulingIgnoredDuringExecution"]
    assert pod["containers"][0]["readinessProbe"]["httpGet"]["path"] == "/status.html?replicas=complete"


@pytest.mark.parametrize("mode", ["standalone", "nodes"])
def test_overlays_add_replace_and_remove_fields(tmp_path, mode):
    mount, volume = {"name": "tmp", "mountPath": "/tmp"}, {"name": "tmp", "emptyDir": {}}
    every = {"name": "*", "volumeMounts": [mount], "securityContext": {"readOnlyRootFilesystem": True}}
    spec = {"priorityClassName": "high", "volumes": [volume], "containers": [every, {"name": "agent", "image": "a"}]}
    spec["securityContext"] = {"runAsUser": None, "runAsNonRoot": False, "fsGroup": 1000680000}
    values = {"mode": mode, "podTemplate": {"metadata": {"labels": {"team": "a"}}, "spec": spec}}
    values["proxy"] = {"podTemplate": {"spec": {"priorityClassName": "low"}}}
    service = {"loadBalancerSourceRanges": ["192.0.2.0/24"], "ports": [{"name": "http", "nodePort": 30080}]}
    resources = render_chart(tmp_path, values | {"service": {"template": {"spec": service}}})
    found = {name: each for (kind, name), each in resources.items() if kind in ("StatefulSet", "Deployment")}
    assert len(found) == (3 if mode == "nodes" else 1)
    for name, workload in found.items():
        labels, pod = workload["spec"]["template"]["metadata"]["labels"], workload["spec"]["template"]["spec"]
        assert labels.items() > (workload["spec"]["selector"]["matchLabels"] | {"team": "a"}).items()
        assert pod["priorityClassName"] == ("low" if name == "demo-proxy" else "high")
        security = [pod["securityContext"].get(field, "absent") for field in spec["securityContext"]]
        assert security == ["absent", False, 1000680000]
        own, agent = pod["containers"]
        assert agent == {"name": "agent", "image": "a"} and volume in pod["volumes"]
        assert mount in own["volumeMounts"][1:] and len(own["securityContext"]) == 3
    found = resources["Service", "demo"]["spec"]
    assert found["loadBalancerSourceRanges"] == ["192.0.2.0/24"]
    assert found["ports"] == [{"name": "http", "port": 8080, "nodePort": 30080}, {"name": "pulsar", "port": 6650}]


def test_a_certificate_an_ingress_node_ports_and_zones(tmp_path):
    values = {"tls": {"certificate": {"issuerRef": {"name": "ca"}, "dnsNames": ["own.test"]}}}
    values |= {"console": {"ingress": {"host": "console.test"}}, "zones": {"enabled": True}}
    values["protocols"] = {"rocketmq": True, "nodePorts": {"rocketmq": 31009, "host": "hosts.test"}}
    resources = render_chart(tmp_path, values, *PRODUCTION_NODES)
    assert "annotations" not in resources["Service", "demo"]["metadata"], "values are ignored"
    certificate = resources["Certificate", "demo"]["spec"]
    assert (certificate["secretName"], certificate["issuerRef"]) == ("hulse-tls", {"name": "ca"})
    names = {"demo.apps.svc", "*.demo-node.apps.svc.cluster.local", "own.test", "hosts.test"}
    assert names < set(certificate["dnsNames"])
    ((path,),) = (rule["http"]["paths"] for rule in resources["Ingress", "demo"]["spec"]["rules"])
    assert path["backend"]["service"] == {"name": "demo", "port": {"name": "https"}}
    assert [port["nodePort"] for port in resources["Service", "demo-node-2"]["spec"]["ports"]] == [31011]
    assert "rocketmq:pulsar+ssl://hosts.test:31011" in resources["ConfigMap", "demo-node"]["data"]["demo-node-2.conf"]
    pod = resources["StatefulSet", "demo-node"]["spec"]["template"]["spec"]
    assert pod["topologySpreadConstraints"][0]["topologyKey"] == "topology.kubernetes.io/zone"
    containers = pod["initContainers"] + pod["containers"]
    assert [each["name"] for each in containers if "account" in str(each["volumeMounts"])] == ["prepare"]
    values["protocols"]["nodePorts"]["host"] = "192.0.2.7"
    certificate = render_chart(tmp_path, values, *PRODUCTION_NODES)["Certificate", "demo"]["spec"]
    assert certificate["ipAddresses"] == ["192.0.2.7"] and "192.0.2.7" not in certificate["dnsNames"]


def test_other_images_get_no_commands_that_they_may_lack(tmp_path):
    values = {"mode": "nodes", "image": {"tag": "0.6.0"}, "metadata": {"rejoin": False}}
    resources = render_chart(tmp_path, values)
    node, etcd = (resources["StatefulSet", name]["spec"]["template"]["spec"] for name in ("demo-node", "demo-metadata"))
    assert [each["name"] for each in node["initContainers"]] == ["initialize"]
    assert etcd["containers"][0]["command"][0] == "etcd" and "initContainers" not in etcd
