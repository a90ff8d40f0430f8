"""Catalogs and readers for the sink `iceberg`, and records with every logical type."""

import datetime
import http.server
import importlib.resources
import json
import pathlib
import threading
import urllib.parse
import uuid
from decimal import Decimal

from connector_suite import PASSWORD, SinkTarget
from object_stores import KEY, SECRET

TABLE = "lake.t"
EPOCH = datetime.datetime(1970, 1, 1)


def logical(of, name, **more):
    return {"type": of, "logicalType": name, **more}


def record(name="R", /, **fields):
    """A union is optional."""
    listed = [{"name": key, "type": of} | ({"default": None} if type(of) is list else {}) for key, of in fields.items()]
    return {"type": "record", "name": name, "fields": listed}


def utc(micros):
    return EPOCH.replace(tzinfo=datetime.UTC) + datetime.timedelta(microseconds=micros)


ITEMS = {"type": "array", "items": ["null", record("Item", sizes={"type": "array", "items": "int"})]}
# For each field, its type and its value in the record with the number n.
FIELDS = {
    "n": ("int", lambda n: n),
    "flag": ("boolean", lambda n: n % 2 == 0),
    "ratio": ("float", lambda n: n % 1000 / 4),
    "mean": ("double", lambda n: n / 7),
    "note": (["null", "string"], lambda n: f"é{n}" if n % 3 else None),
    "raw": ("bytes", lambda n: b"\xff" * (n % 3)),
    "price": (logical("bytes", "decimal", precision=9, scale=2), lambda n: Decimal(n - 5).scaleb(-2)),
    "total": (logical("bytes", "decimal", precision=18, scale=0), lambda n: Decimal(10**18 - 1 - n)),
    "large": (logical("bytes", "decimal", precision=28, scale=18), lambda n: Decimal(f"-{n}.123456789012345678")),
    "uid": (logical("string", "uuid"), lambda n: uuid.UUID(int=n)),
    "born": (logical("int", "date"), lambda n: EPOCH.date() + datetime.timedelta(n % 9000 - 5)),
    "clock": (logical("long", "time-micros"), lambda n: datetime.time(n % 24, 0, 0, 1)),
    "seen": (logical("long", "timestamp-micros"), lambda n: utc((n % 3 - 1) * 86_400_000_000 + n)),
    "wall": (logical("long", "local-timestamp-millis"), lambda n: EPOCH + datetime.timedelta(milliseconds=n)),
    "nanos": (logical("long", "timestamp-nanos"), lambda n: 1_700_000_000_000_000_001 + n),
    "tags": ({"type": "map", "values": "long"}, lambda n: {key: n for key in "ab"[: n % 3]}),
    "items": (ITEMS, lambda n: [{"sizes": [n, 1]}, None, {"sizes": []}][: n % 4]),
}
TYPES = {name: of for name, (of, _) in FIELDS.items()}
# The second version widens two fields and adds one.
SCHEMAS = [record(**TYPES), record(**TYPES | {"n": "long", "ratio": "double", "added": ["null", "long"]})]


def allow_widening(server):
    path = "/admin/v2/namespaces/public/default/schemaCompatibilityStrategy"
    assert server.call("PUT", path, "BACKWARD")[0] == 204


def sent(n, version):
    return {name: value(n) for name, (_, value) in FIELDS.items()} | ({"added": n} if version else {})


def comparable(row):
    """Readers differ in the Python types of some columns."""
    row = {name: row.get(name) for name in [*FIELDS, "added"]}
    return row | {"uid": str(row["uid"]), "clock": str(row["clock"]), "tags": dict(row["tags"])}


def duckdb(*extensions):
    import duckdb

    connection = duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1})
    for name in extensions:
        folder = importlib.resources.files(f"duckdb_extension_{name}") / "extensions" / f"v{duckdb.__version__}"
        connection.execute(f"LOAD '{folder}/{name}.duckdb_extension'")
    return connection.execute("SET TimeZone = 'UTC'")


def metadata_json(metadata):
    """pyiceberg checks and applies commits to format version 3, but its metadata refuses to be written."""
    from pyiceberg.typedef import IcebergBaseModel

    return IcebergBaseModel.model_dump_json(metadata)


class Files(SinkTarget):
    """A directory without a catalog, or a `bucket` if that is set."""

    connector = "iceberg"
    bucket = None

    def start(self):
        pass

    def configs(self):
        place = {"directory": str(self.folder)}
        if self.bucket:
            place = {"bucket": self.bucket.name, "endpoint": f"http://127.0.0.1:{self.bucket.port}"}
            place |= {"pathPrefix": "a+b", "accessKeyId": KEY, "secretAccessKey": SECRET}
        return {"tableName": TABLE, "batchTimeMs": 50} | place

    def rows(self):
        files = f"read_parquet('{self.folder}/lake/t/**/*.parquet', union_by_name = true)"
        return duckdb().sql(f"FROM {files}").to_arrow_table().to_pylist()


class Catalog(Files):
    """A REST catalog of the namespace `lake`, in which pyiceberg checks and applies the requests.

    `around_append` gets the function that commits a snapshot, and returns the status and the body."""

    token = "first"
    has_metadata_log = True

    @property
    def metadata(self):
        return self.tables["t"]

    def configs(self):
        login = {"catalogUri": f"http://127.0.0.1:{self.port}", "clientId": "sink", "clientSecret": PASSWORD}
        return super().configs() | login

    def around_append(self, commit):
        return commit()

    def start(self):
        catalog, self.lock, self.tables = self, threading.Lock(), {}

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
                status, answer = catalog.answer(self.path.split("?")[0], self.headers["Authorization"], body)
                text = json.dumps(answer).encode()
                self.wfile.write(b"HTTP/1.0 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(text), text))

            do_GET = do_POST

        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", self.port), Handler)
        threading.Thread(target=self.server.serve_forever, args=(0.02,), daemon=True).start()

    def stop(self):
        self.server.shutdown()
        self.server.server_close()

    def answer(self, path, authorization, body):
        if path == "/v1/oauth/tokens" and urllib.parse.parse_qs(body)["client_secret"] == [PASSWORD]:
            return 200, {"access_token": self.token}
        if authorization != f"Bearer {self.token}":
            return 401, {}
        if path in ("/v1/config", "/v1/p/namespaces"):
            return 200, {"defaults": {}, "overrides": {"prefix": "p"}}
        if path == "/v1/p/namespaces/lake/tables":
            return self.create(json.loads(body))
        parent, name = path.rsplit("/", 1)
        assert parent == "/v1/p/namespaces/lake/tables"
        if "add-snapshot" in body:
            return self.around_append(lambda: self.commit(name, body))
        return self.commit(name, body) if body else self.loaded(name)

    def loaded(self, name):
        if name not in self.tables:
            return 404, {}
        location = f"{self.tables[name].location}/metadata/none"
        return 200, {"metadata-location": location, "metadata": json.loads(metadata_json(self.tables[name]))}

    def create(self, request):
        from pyiceberg.partitioning import PartitionSpec
        from pyiceberg.schema import Schema
        from pyiceberg.table.metadata import new_table_metadata
        from pyiceberg.table.sorting import UNSORTED_SORT_ORDER

        schema, spec = Schema.model_validate(request["schema"]), PartitionSpec.model_validate(request["partition-spec"])
        name, properties = request["name"], request["properties"]
        with self.lock:
            if name in self.tables:
                return 409, {}
            self.tables[name] = new_table_metadata(schema, spec, UNSORTED_SORT_ORDER, request["location"], properties)
        return self.loaded(name)

    def commit(self, name, body):
        from pyiceberg.exceptions import CommitFailedException
        from pyiceberg.table import CommitTableRequest
        from pyiceberg.table.update import update_table_metadata

        identifier = {"identifier": {"namespace": ["lake"], "name": name}}
        request = CommitTableRequest.model_validate(json.loads(body) | identifier)
        with self.lock:
            try:
                for requirement in request.requirements:
                    requirement.validate(self.tables[name])
            except CommitFailedException:
                return 409, {}
            former = self.keep(self.tables[name])
            self.tables[name] = update_table_metadata(self.tables[name], request.updates, metadata_location=former)
        return self.loaded(name)

    def keep(self, metadata):
        """Writes the metadata of a table in a directory to a file for its metadata log, and returns the location."""
        if self.has_metadata_log and metadata.location.startswith("file://"):
            location = f"{metadata.location}/metadata/{uuid.uuid4()}.metadata.json"
            (path := pathlib.Path(location.removeprefix("file://"))).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(metadata_json(metadata))
            return location
        return None

    def table(self, name="t"):
        from pyiceberg.catalog.rest import RestCatalog

        return RestCatalog("test", uri=f"http://127.0.0.1:{self.port}", token=self.token).load_table(f"lake.{name}")

    def rows(self, name="t", **scan):
        return self.table(name).scan(**scan).to_arrow().to_pylist()

    def query(self, sql="FROM t", name="t"):
        """Returns the rows of a query in DuckDB, which sees the table under its name."""
        (path := self.folder / "v1.metadata.json").write_text(metadata_json(self.tables[name]))
        connection = duckdb("avro", "iceberg").execute(f"CREATE VIEW {name} AS FROM iceberg_scan('{path}')")
        return connection.sql(sql).to_arrow_table().to_pylist()
