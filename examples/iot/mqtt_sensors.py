"""Air quality sensors that speak MQTT, and write to the same topic as those that use a Pulsar client.

Each sensor is a connection of its own. It publishes JSON to `readings` at QoS 1, keeps a retained `online` in
`sensors/NAME/status`, and leaves a will that changes it to `offline`. Kill this program while this command runs:

    mosquitto_sub -t 'sensors/+/status' -v

This program needs `pip install paho-mqtt`. The server's rule keeps the status of any number of sensors in one topic:

    hulse standalone --mqtt
    hulse admin mqtt set-rule 'sensors/#' sensors
"""

import argparse
import itertools
import json
import random
import sys
import time

import paho.mqtt.client as mqtt
from paho.mqtt.enums import CallbackAPIVersion

TYPICAL = {"pm25": 12.0, "no2": 25.0, "temperature": 15.0}


class Sensor:
    def __init__(self, station: str, host: str, port: int) -> None:
        self.station, self.status, self.values = station, f"sensors/{station}/status", dict(TYPICAL)
        self.client = mqtt.Client(CallbackAPIVersion.VERSION2, station, clean_session=False)
        self.client.will_set(self.status, "offline", qos=1, retain=True)
        # The client reconnects by itself, and then repeats the readings that the server has not confirmed.
        self.client.on_connect = lambda client, *_: client.publish(self.status, "online", qos=1, retain=True)
        self.client.connect(host, port, keepalive=10)
        self.client.loop_start()

    def measure(self) -> None:
        for name, typical in TYPICAL.items():
            drift = (typical - self.values[name]) / 20 + random.gauss(0, typical / 20)
            self.values[name] = round(max(0.0, self.values[name] + drift), 1)
        reading = {"station": self.station, "measured_at": time.time_ns() // 1_000_000, **self.values}
        self.client.publish("readings", json.dumps(reading), qos=1)

    def switch_off(self) -> None:
        # A client that says goodbye leaves no will.
        if self.client.is_connected():
            self.client.publish(self.status, "offline", qos=1, retain=True).wait_for_publish(timeout=10)
        self.client.disconnect()
        self.client.loop_stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=1883)
    parser.add_argument("--sensors", type=int, default=3)
    parser.add_argument("--interval", type=float, default=1.0, help="seconds between the readings of a sensor")
    parser.add_argument("--readings", type=int, help="stop after this many readings of each sensor")
    options = parser.parse_args()
    try:
        sensors = [Sensor(f"mqtt-{number + 1}", options.host, options.port) for number in range(options.sensors)]
    except OSError as error:
        sys.exit(f"cannot connect to {options.host}:{options.port}: {error}; start the server with mqttListeners")
    print(f"{len(sensors)} sensors publish to `readings`. Ctrl+C stops them.", flush=True)
    try:
        for _ in itertools.islice(itertools.count(), options.readings):
            for sensor in sensors:
                sensor.measure()
            time.sleep(options.interval)
    except KeyboardInterrupt:
        pass
    for sensor in sensors:
        sensor.switch_off()


if __name__ == "__main__":
    main()
