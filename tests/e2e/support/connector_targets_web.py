"""The servers of the connectors that speak HTTP."""

import base64
import contextlib
import gzip
import http.server
import json
import os
import pathlib
import shutil
import socket
import threading
import time
import urllib.error
import urllib.parse
import urllib.request

from connector_suite import PASSWORD, PATIENCE, Process, SinkTarget, SourceTarget, Target
from hulse import free_port

BASIC = {"Authorization": "Basic " + base64.b64encode(f"hulse:{PASSWORD}".encode()).decode()}


def fetch(method, url, body=None, headers=None):
    request = urllib.request.Request(url, data=body, method=method, headers=headers or {})
    try:
        with urllib.request.urlopen(request, timeout=PATIENCE) as answer:
            return answer.read()
    except urllib.error.HTTPError as error:
        raise OSError(f"{method} {url}: {error.code} {error.read()[:1000]!r}") from None


class OpenSearch(SinkTarget):
    """conda-forge's `opensearch`, on the PATH or in HULSE_OPENSEARCH."""

    connector = "elastic_search"
    quick = False
    PROGRAM = os.environ.get("HULSE_OPENSEARCH") or shutil.which("opensearch")
    settings = {}
    MAPPINGS = {"properties": {"id": {"type": "keyword"}, "n": {"type": "long"}}}

    @classmethod
    def missing(cls):
        return None if cls.PROGRAM else "`opensearch` from conda-forge"

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    def start(self):
        home, config = pathlib.Path(self.PROGRAM).resolve().parents[1], self.folder / "config"
        java = home.parents[1] / "lib/jvm"
        if not config.exists():
            shutil.copytree(home / "config", config)
            options = (config / "jvm.options").read_text().replace("logs/", f"{self.folder}/")
            (config / "jvm.options").write_text(options)
        settings = {
            "discovery.type": "single-node",
            "network.host": "127.0.0.1",
            "http.port": self.port,
            "transport.port": free_port(),
            "path.data": str(self.folder / "data"),
            "path.logs": str(self.folder / "logs"),
            "cluster.routing.allocation.disk.threshold_enabled": False,
        }
        (config / "opensearch.yml").write_text(json.dumps(settings | self.settings))
        env = {"OPENSEARCH_PATH_CONF": str(config), "OPENSEARCH_TMPDIR": str(self.folder)}
        env |= {"OPENSEARCH_JAVA_HOME": str(java)} if java.exists() else {}
        # OpenSearch does not run as root. The user namespace gives it another id and the same files.
        as_user = ["unshare", "--map-user=1000", "--map-group=1000"] if os.geteuid() == 0 else []
        self.process = Process(
            [*as_user, self.PROGRAM],
            self.folder / "opensearch.log",
            ready=lambda: self.call("GET", "/_cluster/health?wait_for_status=yellow&timeout=5s"),
            env=env,
        )

    def call(self, method, path, body=None):
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        return json.loads(fetch(method, self.url + path, data, {"Content-Type": "application/json"}))

    def documents(self, index):
        """Returns the source of each document by its `_id`, or nothing if the index is missing."""
        self.call("POST", f"/{index}/_refresh?ignore_unavailable=true")
        if not self.call("GET", f"/{index}?ignore_unavailable=true"):
            return {}
        found, page = {}, self.call("POST", f"/{index}/_search?scroll=1m", {"size": 10_000, "sort": ["_doc"]})
        while page["hits"]["hits"]:
            found |= {hit["_id"]: hit["_source"] for hit in page["hits"]["hits"]}
            page = self.call("POST", "/_search/scroll", {"scroll": "1m", "scroll_id": page["_scroll_id"]})
        self.call("DELETE", "/_search/scroll/_all")
        return found

    def prepare(self):
        template = {"settings": {"number_of_replicas": 0}, "mappings": self.MAPPINGS}
        self.call("PUT", "/_index_template/rows", {"index_patterns": ["rows*"], "template": template})

    def configs(self):
        login = {"username": "hulse", "password": PASSWORD}
        return {
            "elasticSearchUrl": self.url,
            "indexName": "rows",
            "keyIgnore": False,
            "createIndexIfNeeded": True,
        } | login

    bulk_configs = {"indexName": "rows-rate"}

    def read(self):
        return {key: source["n"] for key, source in self.documents("rows").items()}

    def malformed(self):
        # Only the server can tell that it is malformed.
        return {"content": b'{"id":"bad","n":"not a number"}', "partition_key": "bad"}

    def bulk_load(self, rows):
        lines = [f'{{"index":{{"_id":"{key}"}}}}\n{{"id": "{key}", "n": {n}}}\n' for key, n in rows]
        bodies = ["".join(lines[at : at + 1000]).encode() for at in range(0, len(lines), 1000)]
        # The first load warms the JVM up.
        for index in ("rows-warm", "rows-bulk"):
            began = time.monotonic()
            for body in bodies:
                assert self.call("POST", f"/{index}/_bulk?filter_path=errors", body) == {"errors": False}
        return time.monotonic() - began


class ClickHouse(SinkTarget):
    connector = "jdbc-clickhouse"
    PROGRAM = shutil.which("clickhouse-server", path=os.environ["PATH"] + ":/usr/sbin")

    @classmethod
    def missing(cls):
        return None if cls.PROGRAM else "`clickhouse-server`"

    def start(self):
        user = f"<password>{PASSWORD}</password><networks><ip>127.0.0.1</ip></networks>"
        user += "<profile>default</profile><quota>default</quota>"
        (self.folder / "config.xml").write_text(
            f"<yandex><logger><console>1</console><level>warning</level></logger><timezone>UTC</timezone>"
            f"<listen_host>127.0.0.1</listen_host><http_port>{self.port}</http_port><path>{self.folder}/data/</path>"
            f"<mark_cache_size>100000000</mark_cache_size><users_config>config.xml</users_config>"
            f"<profiles><default/></profiles><quotas><default/></quotas><users><hulse>{user}</hulse></users></yandex>"
        )
        command = [self.PROGRAM, f"--config-file={self.folder}/config.xml"]
        self.process = Process(command, self.folder / "clickhouse.log", ready=lambda: self.query("SELECT 1"))

    def query(self, text):
        return fetch("POST", f"http://127.0.0.1:{self.port}/", text.encode(), BASIC).decode()

    def prepare(self):
        for table in ("rows", "bulk"):
            self.query(f"CREATE TABLE {table} (id String, n Int64) ENGINE = ReplacingMergeTree ORDER BY id")

    def configs(self):
        url = f"jdbc:clickhouse://127.0.0.1:{self.port}/default"
        return {"jdbcUrl": url, "tableName": "rows", "userName": "hulse", "password": PASSWORD, "timeoutMs": 20}

    bulk_configs = {"batchSize": 20_000, "timeoutMs": 200}
    bulk_factor = 10

    def read(self):
        self.query("OPTIMIZE TABLE rows FINAL")
        return {key: int(n) for key, n in map(str.split, self.query("SELECT id, n FROM rows FINAL").splitlines())}

    def malformed(self):
        return {"content": b'{"id":"bad","n":"not a number"}'}

    def bulk_load(self, rows):
        text = "".join(f'{{"id":"{key}","n":{n}}}\n' for key, n in rows)
        began = time.monotonic()
        self.query(f"INSERT INTO bulk FORMAT JSONEachRow {text}")
        return time.monotonic() - began


class InfluxDb(SinkTarget):
    connector = "influxdb"

    @classmethod
    def missing(cls):
        return None if shutil.which("influxd") else "`influxd`"

    def start(self):
        (self.folder / "influxdb.conf").write_text(
            f'reporting-enabled = false\nreporting-disabled = true\nbind-address = "127.0.0.1:{free_port()}"\n'
            f'[meta]\ndir = "{self.folder}/meta"\n[monitor]\nstore-enabled = false\n'
            f'[data]\ndir = "{self.folder}/data"\nwal-dir = "{self.folder}/wal"\nmax-values-per-tag = 0\n'
            f'[http]\nbind-address = "127.0.0.1:{self.port}"\nauth-enabled = true\nlog-enabled = false\n'
        )
        command = ["influxd", "-config", self.folder / "influxdb.conf"]
        ping = f"http://127.0.0.1:{self.port}/ping"
        self.process = Process(command, self.folder / "influxd.log", ready=lambda: fetch("GET", ping) == b"")

    def query(self, text):
        url = f"http://127.0.0.1:{self.port}/query?" + urllib.parse.urlencode({"db": "db", "q": text})
        return json.loads(fetch("POST", url, b"", BASIC))["results"][0]

    def prepare(self):
        # The sink creates the database.
        self.query(f"CREATE USER hulse WITH PASSWORD '{PASSWORD}' WITH ALL PRIVILEGES")

    def configs(self):
        server = {"influxdbUrl": f"http://127.0.0.1:{self.port}", "username": "hulse", "password": PASSWORD}
        return server | {"database": "db", "measurement": "m", "tagFields": "id", "batchTimeMs": 20, "gzipEnable": True}

    bulk_configs = {"batchSize": 5000, "measurement": "rate"}

    def message(self, key, n):
        return super().message(key, n) | {"event_timestamp": 1_700_000_000_000 + n}

    def read(self):
        series = self.query("SELECT last(n) FROM m GROUP BY id").get("series", [])
        return {one["tags"]["id"]: one["values"][0][1] for one in series}

    def malformed(self):
        return {"content": b'{"id":"bad","n":"not a number"}', "event_timestamp": 1_700_000_000_000}


class Webhook(SinkTarget):
    """A server of the test's own. `answer` chooses the status, and `requests` has those that have succeeded."""

    connector = "http"
    server = None

    def __init__(self, folder):
        super().__init__(folder)
        self.requests, self.sockets, self.context = [], [], None

    def answer(self, headers, body):
        if headers["Authorization"] != f"Bearer {PASSWORD}":
            return 401
        return 400 if body == json.dumps(base64.b64encode(b"{not json").decode()).encode() else 204

    def start(self):
        target = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def setup(self):
                super().setup()
                target.sockets.append(self.connection)

            def do_POST(self):
                length = int(self.headers.get("Content-Length", 0))
                body = self.rfile.read(length)
                if len(body) < length:
                    return
                body = gzip.decompress(body) if self.headers["Content-Encoding"] == "gzip" else body
                status = target.answer(self.headers, body)
                if status == 204 and self.command == "POST":
                    target.requests.append((self.path, self.headers, body))
                # An error quotes the credentials, as some servers do.
                text = b"" if status == 204 else str(self.headers["Authorization"]).encode()
                self.wfile.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(text), text))

            do_GET = do_POST

        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", self.port), Handler)
        self.server.handle_error = lambda *_: None
        if self.context:
            self.server.socket = self.context.wrap_socket(self.server.socket, server_side=True)
        threading.Thread(target=self.server.serve_forever, args=(0.02,), daemon=True).start()

    def stop(self):
        if self.server:
            self.server.shutdown()
            self.server.server_close()
        self.server = None
        hang_up(self.sockets)

    def configs(self):
        return {"url": f"http://127.0.0.1:{self.port}/hook", "headers": {"Authorization": f"Bearer {PASSWORD}"}}

    def read(self):
        rows = [json.loads(base64.b64decode(json.loads(body))) for _, _, body in self.requests]
        return {row["id"]: row["n"] for row in rows}


def hang_up(sockets):
    while sockets:
        with contextlib.suppress(OSError):
            sockets.pop().shutdown(socket.SHUT_RDWR)


class Kinesis(Target):
    """moto keeps its data in memory, so it goes on running, and `stop` closes a forwarder before it."""

    connector = "kinesis"
    PYTHON = os.environ.get("HULSE_MOTO_PYTHON")
    listener = None

    @classmethod
    def missing(cls):
        return None if cls.PYTHON else "moto, in the Python that HULSE_MOTO_PYTHON names,"

    def start(self):
        if not self.process:
            self.inner_port, self.sockets = free_port(), []
            env = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": PASSWORD, "AWS_EC2_METADATA_DISABLED": "true"}
            command = [self.PYTHON, "-m", "moto.server", "-H", "127.0.0.1", "-p", self.inner_port]
            self.process = Process(command, self.folder / "moto.log", lambda: self.call("ListStreams"), env)
        self.listener = socket.create_server(("127.0.0.1", self.port))
        self.sockets.append(self.listener)
        threading.Thread(target=self._accept, args=(self.listener,), daemon=True).start()

    def _accept(self, listener):
        def copy(source, destination):
            with contextlib.suppress(OSError):
                while data := source.recv(1 << 16):
                    destination.sendall(data)
            hang_up([destination])

        with listener, contextlib.suppress(OSError):
            while True:
                pair = [listener.accept()[0], socket.create_connection(("127.0.0.1", self.inner_port))]
                self.sockets = [listener, *self.sockets[1:][-20:], *pair]
                for ends in (pair, pair[::-1]):
                    threading.Thread(target=copy, args=ends, daemon=True).start()

    def stop(self):
        if self.listener:
            hang_up(self.sockets)

    def close(self):
        self.stop()
        super().stop()

    def call(self, operation, **arguments):
        headers = {
            "Content-Type": "application/x-amz-json-1.1",
            "X-Amz-Target": f"Kinesis_20131202.{operation}",
            "Authorization": "AWS4-HMAC-SHA256 Credential=key/20260101/us-east-1/kinesis/aws4_request, Signature=0",
        }
        answer = fetch("POST", f"http://127.0.0.1:{self.inner_port}/", json.dumps(arguments).encode(), headers)
        return json.loads(answer or b"{}")

    def prepare(self):
        self.call("CreateStream", StreamName="rows", ShardCount=3)

    def configs(self):
        return {
            "awsKinesisStreamName": "rows",
            "awsRegion": "us-east-1",
            "awsEndpoint": f"http://127.0.0.1:{self.port}",
            "awsCredentialPluginParam": json.dumps({"accessKey": "test-key", "secretKey": PASSWORD}),
        }


class KinesisSink(Kinesis, SinkTarget):
    def configs(self):
        return super().configs() | {"retainOrdering": True}

    def malformed(self):
        return {"content": b"x" * (1 << 20), "partition_key": "large"}

    def read(self):
        return {row["id"]: row["n"] for row in map(json.loads, self.payloads())}

    def payloads(self):
        found = []
        for shard in self.call("ListShards", StreamName="rows")["Shards"]:
            where = {"StreamName": "rows", "ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"}
            page = {"NextShardIterator": self.call("GetShardIterator", **where)["ShardIterator"]}
            while (page := self.call("GetRecords", ShardIterator=page["NextShardIterator"], Limit=10_000))["Records"]:
                found += [base64.b64decode(record["Data"]) for record in page["Records"]]
        return found


class KinesisSource(Kinesis, SourceTarget):
    def write(self, rows):
        records = [{"PartitionKey": key, "Data": base64.b64encode(b"%d" % n).decode()} for key, n in rows]
        for at in range(0, len(records), 500):
            self.call("PutRecords", StreamName="rows", Records=records[at : at + 500])

    def parse(self, message):
        return message.partition_key(), int(message.data())


TARGETS = [OpenSearch, ClickHouse, InfluxDb, Webhook, KinesisSink, KinesisSource]
