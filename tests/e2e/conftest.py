import os
import pathlib
import random
import sys
import zlib

import pytest

sys.path.insert(0, str(pathlib.Path(__file__).parent))
# So that what fails in them is shown with its values.
pytest.register_assert_rewrite("bookies", "cluster", "crashing", "exchange", "hulse", "languages", "proxies", "wire")

import languages  # noqa: E402
from bookies import ZooKeeper  # noqa: E402
from crashing import start_bookies  # noqa: E402
from disks import own_disk  # noqa: E402
from hulse import Server  # noqa: E402
from proxies import Proxy  # noqa: E402


def pytest_addoption(parser):
    parser.addoption("--shard", default="1/1", metavar="K/N", help="run only the Kth of N parts of the tests")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    number, count = map(int, config.getoption("shard").split("/"))
    items[:] = [item for item in items if zlib.crc32(item.nodeid.encode()) % count == number - 1]
    for item in items:
        if item.path.parent.name in ("functions", "connectors", "sql"):
            item.add_marker("compute")
        if item.path.parent.name == "console" or item.path.name == "test_sql_iot.py":
            item.add_marker("browser")


@pytest.fixture
def server(tmp_path):
    """A running server; afterwards it is stopped cleanly and its log is scanned."""
    running = Server(tmp_path / "data").start()
    yield running
    running.stop()
    assert running.unannounced() == []


@pytest.fixture
def configured(tmp_path):
    """Starts servers with settings of their own: `configured(key=value)`."""
    started = []

    def start(*arguments, headers=None, **settings):
        running = Server(tmp_path / f"data{len(started)}", *arguments, settings=settings, headers=headers)
        started.append(running)
        return running.start()

    yield start
    for running in started:
        running.stop()
        assert running.unannounced() == []


@pytest.fixture
def proxied(tmp_path):
    """Starts proxies, before a server or as their settings say: `proxied(server, key=value)`."""
    started = []

    def start(server=None, **settings):
        urls = {"brokerServiceURL": server.url, "brokerWebServiceURL": server.web} if server else {}
        started.append(Proxy(tmp_path / f"proxy{len(started)}", settings=urls | settings))
        return started[-1].start()

    yield start
    for running in started:
        running.stop()
    for running in started:
        assert running.unannounced() == []


@pytest.fixture
def cluster(tmp_path):
    """Starts ZooKeeper and four bookies with settings of their own: `cluster(key=value)`."""
    if not ZooKeeper.is_installed():
        languages.missing("ZooKeeper")
    started = []

    def start(**settings):
        started.append(start_bookies(tmp_path, **settings))
        return started[-1]

    yield start
    for running in started:
        running.stop()


@pytest.fixture
def small_disk(tmp_path):
    """A file system of its own with room for three segments, and little more than what is kept in reserve."""
    with own_disk(tmp_path, 300) as disk:
        yield disk or pytest.skip("a file system of its own cannot be mounted here")


@pytest.fixture(autouse=True)
def seeded(request):
    """A test draws the same numbers in every run; HULSE_E2E_SEED gives it others."""
    random.seed(request.node.name + os.environ.get("HULSE_E2E_SEED", ""))
