"""Tables have the names that the users of their protocol know."""

import contextlib

from hulse import free_port
from mqtt_support import Device
from sql_support import shell


def test_mqtt_topics_are_tables(configured):
    port = free_port()
    server = configured(mqttListeners=f"mqtt://127.0.0.1:{port}")
    with contextlib.closing(Device("sensor").connect(port)) as device:
        for name in ("plant/1", "hall 2"):
            device.subscribe(name)
            device.publish(name, name.encode())
        tables = ['"plant/1"', '"public/default"."plant/1"', '"plant%2F1"', '"hall 2"']
        queries = [f"SELECT __text__ AS t FROM {table}" for table in tables]
        done = shell(server, "--format=csv", "-e", ";".join([*queries, "SHOW TABLES", 'DESCRIBE "plant/2"']), text=True)
    results = "t\nplant/1\n" * 3 + "t\nhall 2\n"
    assert done.stdout.startswith(results), done.stderr
    assert "plant/1" in done.stdout.removeprefix(results)
    assert '"plant/1"' in done.stderr
