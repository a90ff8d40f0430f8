"""Celery and RabbitMQ's Java client."""

import contextlib
import os
import subprocess
import sys

import languages
import pytest
from amqp_support import connect, java, listening, port_of, ready
from harness import E2E
from hulse import until

pytestmark = pytest.mark.long

# For hangs: an interpreter or a JVM has to start.
SECONDS = 240

WORKER = ["-m", "celery", "-A", "amqp_tasks", "worker", "--pool", "solo"]


def test_a_celery_worker_runs_tasks_before_and_after_a_restart(configured, tmp_path):
    server = configured(**listening())
    options = dict(cwd=E2E / "support", env=os.environ | {"AMQP_URL": f"amqp://127.0.0.1:{port_of(server)}//"})
    command = [sys.executable, *WORKER]

    def add():
        done = subprocess.run(
            [sys.executable, "amqp_tasks.py"], capture_output=True, text=True, timeout=SECONDS, **options
        )
        assert done.stdout.strip() == "3", done.stderr + (tmp_path / "worker.log").read_text()

    with open(tmp_path / "worker.log", "w") as log:
        worker = subprocess.Popen(command, stdout=log, stderr=log, **options)
    try:
        add()
        server.kill9()
        server.start()
        add()
        with connect(server) as connection:
            until(lambda: connection.channel().queue_declare("celery", passive=True).method.consumer_count == 1)
    finally:
        worker.kill()
        worker.wait()


@contextlib.contextmanager
def celery(server, queue, *arguments):
    """Runs Python with the application's kind of queue."""
    environment = os.environ | {"AMQP_URL": f"amqp://127.0.0.1:{port_of(server)}//", "AMQP_QUEUE": queue}
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, cwd=E2E / "support", env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize(("argument", "result", "rounds"), [("3", "3", 1), ("insist", "4", 3)])
def test_a_countdown_of_celery_passes_through_its_quorum_queues(configured, tmp_path, argument, result, rounds):
    server, log = configured(**listening()), tmp_path / "worker.log"
    with celery(server, "quorum", *WORKER, "--loglevel", "info", "--logfile", log):
        until(lambda: log.exists() and "ready." in log.read_text(), SECONDS)
        with celery(server, "quorum", "amqp_tasks.py", argument) as client:
            assert client.communicate(timeout=SECONDS)[0].strip() == result, log.read_text()
    assert server.get("/admin/v2/persistent/public/default/celery_delayed_1/stats")["msgInCounter"] == rounds


def test_celery_runs_the_tasks_of_a_higher_priority_first(configured):
    server = configured(**listening())
    with connect(server) as connection, celery(server, "priorities", "amqp_tasks.py") as client:
        channel = connection.channel()
        channel.queue_declare("celery", durable=True, arguments={"x-max-priority": 10})
        until(lambda: ready(channel, "celery") == 3, SECONDS)
        with celery(server, "priorities", *WORKER):
            assert client.communicate(timeout=SECONDS)[0].strip() == "[9, 5, 1]"


def test_the_java_client_works_and_recovers_its_topology(configured):
    languages.need("mvn")
    server = configured(**listening())
    with subprocess.Popen(
        [*java("Checks.java"), str(port_of(server))], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as client:
        try:
            if client.stdout.readline() == "restart\n":
                server.kill9()
                server.start()
            assert client.wait(SECONDS) == 0, client.stderr.read()
        finally:
            client.kill()
