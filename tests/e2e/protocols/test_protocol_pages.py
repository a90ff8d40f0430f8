"""Every code block of the pages about protocols runs, and so does the example of OpenID Connect."""

import kafka_clients
import languages
import pytest
import rocketmq_support
from harness import ROOT
from https_issuer import START_ISSUER
from pages import blocks, follow, secured, sh

SECURE = "## With TLS and credentials"
KAFKA_TOOLS = {
    "kafka-acls.sh": "org.apache.kafka.tools.AclCommand",
    "kafka-configs.sh": "kafka.admin.ConfigCommand",
    "kafka-topics.sh": "org.apache.kafka.tools.TopicCommand",
}


def steps(name):
    page = f"docs/protocols/{name}.md"
    return blocks(page, end=SECURE) + secured() + blocks(page, SECURE)


def test_no_page_with_code_is_left_out():
    with_code = {page.stem for page in (ROOT / "docs/protocols").iterdir() if blocks(page)}
    assert with_code == {"amqp", "kafka", "kafka-log", "mqtt", "rocketmq", "schema-registry"}


@pytest.mark.parametrize("name", ["amqp", "mqtt"])
def test_a_page_in_python(name, tmp_path):
    follow(steps(name), tmp_path)


@pytest.mark.long
def test_kafka(tmp_path):
    languages.need("mvn")
    programs = {name: [*kafka_clients.java(), main] for name, main in KAFKA_TOOLS.items()}
    pages = steps("kafka") + sh("hulse standalone") + blocks("docs/protocols/kafka-log.md")
    follow(pages, tmp_path, programs, seconds=480)  # The pages start Java a dozen times.


@pytest.mark.long
def test_rocketmq(tmp_path):
    *_, class_path, _ = rocketmq_support.java(tmp_path, "", "")
    # Loading the classes of TLS can take longer than the default timeout on a busy machine.
    options = f"-XX:TieredStopAtLevel=1 -Duser.home={tmp_path} -Dcom.rocketmq.remoting.client.connect.timeout=30000"
    follow(steps("rocketmq"), tmp_path, CLASSPATH=class_path, JDK_JAVA_OPTIONS=options)


@pytest.mark.long
def test_the_schema_registry(tmp_path):
    languages.need("jq")
    imported = [*sh("hulse standalone"), *sh("curl $NEW/subjects"), ("text", '["orders-value"]')]
    follow(steps("schema-registry") + imported, tmp_path, OLD="localhost:8080/schema-registry/public/default")


def test_open_id_connect(tmp_path):
    example = blocks("docs/security/authentication.md", "## Use OpenID Connect", "## Revoke")
    own_token = sh("hulse admin --conf-file admin.conf tenants list")
    variables = {"CLIENT_ID": "app", "CLIENT_SECRET": "hush", "SSL_CERT_FILE": str(tmp_path / "cert.pem")}
    follow(secured() + START_ISSUER + example + own_token, tmp_path, **variables)
