"""Database servers that the tests of a file share, and a bench around one of them."""

import contextlib

import languages
import pytest
from connector_suite import Bench, Instance
from connector_targets_database import Mariadb, Mysql, Postgres

MYSQLS = [Mariadb, *([] if Mysql.missing() else [Mysql])]
ALL = [Postgres, *MYSQLS]


def on(*kinds):
    """Runs a test with each of these servers."""
    return pytest.mark.parametrize("db", kinds, indirect=True, ids=lambda kind: kind.__name__)


@pytest.fixture(scope="module")
def databases(tmp_path_factory):
    started = {}

    def get(kind):
        if kind.missing():
            languages.missing(kind.missing())
        if kind not in started:
            started[kind] = kind(tmp_path_factory.mktemp(kind.__name__))
            started[kind].start()
        return started[kind]

    yield get
    for database in started.values():
        database.close()


@pytest.fixture
def db(request, databases):
    """A running server whose database has no tables."""
    database = databases(request.param)
    if isinstance(database, Postgres):
        database.sql(
            "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE application_name = 'hulse-io'",
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots",
            "DROP PUBLICATION IF EXISTS dbz_publication, hulse_inserts_dbz_publication",
            "DROP SCHEMA public CASCADE; CREATE SCHEMA public",
        )
    else:
        database.sql("DROP DATABASE shop", "CREATE DATABASE shop")
    return database


class DatabaseBench(Bench):
    """It leaves the database running, and starts its sink or its source."""

    def __init__(self, server, database, folder):
        super().__init__(server, database)
        self.folder = folder

    def sink(self, configs=None, **details):
        return self._start("sink", self.target.sink, self.target.sink_configs() | (configs or {}), details)

    def source(self, configs=None, **details):
        return self._start("source", self.target.source, self.target.source_configs() | (configs or {}), details)

    def _start(self, kind, connector, configs, details):
        self.instances.append(Instance(self.server, kind, connector, configs, self.folder, **details))
        return self.instances[-1].ready()

    def wait_for_error(self, text):
        instance = self.instances[-1]
        instance.until(lambda: text in instance.error(), f"`{text}` in the status")
        return instance.error()


@pytest.fixture
def bench(server, db, tmp_path):
    bench = DatabaseBench(server, db, tmp_path)
    with contextlib.closing(bench.client):
        yield bench
        for instance in bench.instances:
            instance.kill()
    bench.assert_no_secret()
