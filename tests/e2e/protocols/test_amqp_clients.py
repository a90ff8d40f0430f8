"""Celery and RabbitMQ's Java client, each through a restart of the server."""

import os
import subprocess
import sys

import languages
from amqp_support import connect, java, listening, port_of
from harness import E2E
from hulse import until

# For hangs: an interpreter or a JVM has to start.
SECONDS = 240


def test_a_celery_worker_runs_tasks_before_and_after_a_restart(configured, tmp_path):
    server = configured(**listening())
    options = dict(cwd=E2E / "support", env=os.environ | {"AMQP_URL": f"amqp://127.0.0.1:{port_of(server)}//"})
    command = [sys.executable, "-m", "celery", "-A", "amqp_tasks", "worker", "--pool", "solo"]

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
