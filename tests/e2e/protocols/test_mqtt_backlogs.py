"""The long backlogs of routed MQTT sessions, as each release has stored them."""

import tarfile

import pytest
from harness import E2E
from hulse import until
from test_mqtt import crash, mqtt
from test_mqtt_cluster import publish_qos1
from test_mqtt_router import HOLDER, durable, take

assert mqtt  # A fixture.


@pytest.mark.parametrize("archive", ["mqtt-backlogs-1", "mqtt-backlogs-2"])
def test_stored_sessions_get_exactly_their_long_backlog(mqtt, tmp_path, archive):
    """0.5.0 wrote the first folder, and the second has an index of pages. The numbers 0 to 299 went to d/1 and to d/2,
    the first 20 each before 40 messages for nobody. `one` has acknowledged only 1, and `two` all up to 99."""
    with tarfile.open(E2E / "golden" / f"{archive}.tar.gz") as stored_folder:
        stored_folder.extractall(tmp_path / "data0")
    server = mqtt(mqttTopicMappings="d/#=fleet")
    publisher = server.wire().connect("publisher")
    for number in range(300, 303):
        for name in ("d/1", "d/nobody", "d/2"):
            publish_qos1(publisher, name, b"%d" % number)
    crash(server)
    for who, numbers in ("one", [0, *range(2, 303)]), ("two", [*range(100, 303)]):
        assert take(server.wire().resume(who), len(numbers)) == [b"%d" % number for number in numbers]
    until(lambda: durable(server, "fleet") == {HOLDER: 0})
