"""Clients for the tests of MQTT: paho with a queue of what it gets, and a socket for what no library would send."""

import contextlib
import dataclasses
import getpass
import os
import pathlib
import queue
import shutil
import socket
import struct
import subprocess
import urllib.parse
from collections.abc import Iterator
from typing import Any

import paho.mqtt.client as paho
from hulse import free_port, until
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

HOST = "127.0.0.1"
SECONDS = 30

CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP = range(2, 8)
SUBACK, UNSUBACK, PINGRESP, DISCONNECT, AUTH = 9, 11, 13, 14, 15

# The property that makes a session of MQTT 5 last for an hour.
LASTING = b"\x11" + struct.pack(">I", 3600)


def listener() -> tuple[int, str]:
    """A free port, and the value of mqttListeners for it."""
    port = free_port()
    return port, f"mqtt://{HOST}:{port}"


@contextlib.contextmanager
def mosquitto(folder: pathlib.Path, *lines: str) -> Iterator[tuple[int, int]]:
    """Runs mosquitto with more lines of configuration, and yields its process id and its port."""
    program = shutil.which("mosquitto", path=os.environ["PATH"] + ":/usr/sbin")
    assert program, "mosquitto is not installed: run `apt-get install mosquitto`"
    port, settings = free_port(), folder / "mosquitto.conf"
    common = [f"listener {port} {HOST}", "allow_anonymous true", "log_dest none", f"user {getpass.getuser()}"]
    settings.write_text("\n".join([*common, *lines, ""]))

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    with subprocess.Popen([program, "-c", settings]) as process:
        try:
            until(is_listening, what="mosquitto")
            yield process.pid, port
        finally:
            process.terminate()


def admin_path(name: str) -> str:
    """The REST path of the topic that an MQTT name stands for."""
    return "/admin/v2/persistent/public/default/" + urllib.parse.quote(urllib.parse.quote_plus(name))


def change_rule(server: Any, topic_filter: str, target: str | None, partition_by: str = "name") -> None:
    """Sets a mapping rule, or removes it if there is no target."""
    query = urllib.parse.urlencode({"filter": topic_filter, "topic": target, "partitionBy": partition_by})
    answer = server.call("PUT" if target else "DELETE", f"/admin/v2/mqtt/rules?{query}")
    assert answer[0] == 200, answer


def properties(packet: int, **values: object) -> Properties:
    made = Properties(packet)
    for name, value in values.items():
        setattr(made, name, value)
    return made


class Device:
    """A paho client. It reconnects by itself, so `close` it."""

    def __init__(self, client_id: str = "", version: int = 5, lasting: bool = False, **options: Any) -> None:
        self.is_v5, self.is_lasting = version == 5, lasting
        self.client = paho.Client(
            CallbackAPIVersion.VERSION2,
            client_id,
            clean_session=None if self.is_v5 else not lasting,
            protocol=paho.MQTTv5 if self.is_v5 else paho.MQTTv311,
            **options,
        )
        self.client.reconnect_delay_set(1, 1)
        self.messages: queue.Queue[paho.MQTTMessage] = queue.Queue()
        self.connacks: queue.Queue[tuple[int, bool]] = queue.Queue()
        self.disconnects: queue.Queue[int] = queue.Queue()
        self.answers: dict[int, Any] = {}
        self.client.on_message = lambda _client, _data, message: self.messages.put(message)
        self.client.on_connect = lambda _c, _d, flags, code, _p: self.connacks.put((code.value, flags.session_present))
        self.client.on_disconnect = lambda _c, _d, _flags, code, _p: self.disconnects.put(code.value)
        self.client.on_publish = lambda _c, _d, mid, code, _p: self.answers.update({mid: [code.value]})
        self.client.on_subscribe = self.client.on_unsubscribe = self.on_answer

    def on_answer(self, _client: paho.Client, _data: object, mid: int, codes: Any, _properties: object) -> None:
        self.answers[mid] = [code.value for code in codes]

    def connect(self, port: int) -> Device:
        if self.is_v5:
            asked = properties(PacketTypes.CONNECT, SessionExpiryInterval=3600 * self.is_lasting)
            self.client.connect(HOST, port, clean_start=not self.is_lasting, properties=asked)
        else:
            self.client.connect(HOST, port)
        self.client.loop_start()
        self.code, self.was_present = self.connacks.get(timeout=SECONDS)
        return self

    def answer(self, mid: int | None) -> Any:
        until(lambda: mid in self.answers, what=f"the answer to packet {mid}")
        return self.answers.pop(mid or 0)

    def subscribe(self, *filters: str, qos: int = 1) -> Any:
        """Returns the reason codes."""
        return self.answer(self.client.subscribe([(text, qos) for text in filters])[1])

    def unsubscribe(self, text: str) -> Any:
        return self.answer(self.client.unsubscribe(text)[1])

    def publish(self, topic: str, payload: str | bytes, qos: int = 1, retain: bool = False, **values: object) -> Any:
        """Returns the reason code."""
        extra = properties(PacketTypes.PUBLISH, **values) if values else None
        return self.answer(self.client.publish(topic, payload, qos, retain, extra).mid)[0]

    def take(self, count: int) -> list[paho.MQTTMessage]:
        return [self.messages.get(timeout=SECONDS) for _ in range(count)]

    def payloads(self, count: int) -> list[str]:
        return [message.payload.decode() for message in self.take(count)]

    def close(self) -> None:
        self.client.disconnect()
        self.client.loop_stop()


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def text(value: str | bytes) -> bytes:
    data = value.encode() if isinstance(value, str) else value
    return struct.pack(">H", len(data)) + data


def packet(first: int, body: bytes = b"") -> bytes:
    return bytes([first]) + varint(len(body)) + body


def block(encoded: bytes = b"") -> bytes:
    """Properties with their length."""
    return varint(len(encoded)) + encoded


@dataclasses.dataclass
class Will:
    topic: str
    payload: str = "gone"
    delay_s: int = 0
    retain: bool = False


def connect_packet(
    client_id: str,
    clean: bool = True,
    extra: bytes = b"",
    keep_alive: int = 0,
    will: Will | None = None,
    token: str = "",
) -> bytes:
    """A CONNECT of MQTT 5. `extra` are its encoded properties."""
    flags, tail = 2 * clean, b""
    if will:
        flags |= 0x0C | 0x20 * will.retain
        tail = block(b"\x18" + struct.pack(">I", will.delay_s)) + text(will.topic) + text(will.payload)
    if token:
        flags, tail = flags | 0x40, tail + text(token)
    return packet(
        0x10, text("MQTT") + struct.pack(">BBH", 5, flags, keep_alive) + block(extra) + text(client_id) + tail
    )


def publish_packet(
    topic: str, payload: bytes, qos: int, mid: int = 1, dup: bool = False, extra: bytes = b"", retain: bool = False
) -> bytes:
    identifier = struct.pack(">H", mid) if qos else b""
    return packet(0x30 | 8 * dup | qos << 1 | retain, text(topic) + identifier + block(extra) + payload)


@dataclasses.dataclass
class Delivery:
    topic: str
    payload: bytes
    qos: int
    mid: int
    dup: bool


class Wire:
    """A connection of MQTT 5 that does only what it is told."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((HOST, port), timeout=SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")

    def connect(self, client_id: str, **options: Any) -> Wire:
        self.send(connect_packet(client_id, **options))
        body = self.expect(CONNACK)
        self.was_present, self.code = bool(body[0]), body[1]
        return self

    def resume(self, client_id: str, extra: bytes = b"", **options: Any) -> Wire:
        return self.connect(client_id, clean=False, extra=LASTING + extra, **options)

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def read(self) -> tuple[int, bytes]:
        """The first byte and the body of the next packet."""
        first, length = self.exactly(1)[0], 0
        for shift in range(0, 28, 7):
            byte = self.exactly(1)[0]
            length |= (byte & 0x7F) << shift
            if byte < 0x80:
                break
        return first, self.exactly(length)

    def exactly(self, count: int) -> bytes:
        data = self.input.read(count)
        if len(data) < count:
            raise ConnectionResetError("closed by the server")
        return data

    def expect(self, kind: int) -> bytes:
        first, body = self.read()
        assert first >> 4 == kind, (first, body)
        return body

    def subscribe(self, topic_filter: str, options: int = 1) -> int:
        self.send(packet(0x82, b"\0\1\0" + text(topic_filter) + bytes([options])))
        return self.expect(SUBACK)[-1]

    def acknowledge(self, kind: int, mid: int) -> None:
        self.send(packet(kind << 4 | 2 * (kind == PUBREL), struct.pack(">H", mid)))

    def delivery(self) -> Delivery:
        return delivery_of(*self.read())

    def deliveries_so_far(self) -> Iterator[Delivery]:
        """What arrives before the answer to a ping."""
        self.send(packet(0xC0))
        while (found := self.read())[0] >> 4 != PINGRESP:
            yield delivery_of(*found)

    def is_closed(self) -> bool:
        """Waits for the server to close the connection, whatever it sends first."""
        try:
            self.input.read()
        except ConnectionResetError:
            pass
        return True

    def close(self) -> None:
        self.input.close()
        self.socket.close()


def delivery_of(first: int, body: bytes) -> Delivery:
    """Reads a PUBLISH whose properties take less than 128 bytes."""
    assert first >> 4 == PUBLISH, (first, body)
    qos, end = first >> 1 & 3, 2 + int.from_bytes(body[:2], "big")
    rest = body[end + 2 :] if qos else body[end:]
    mid = int.from_bytes(body[end : end + 2], "big") if qos else 0
    return Delivery(body[2:end].decode(), rest[1 + rest[0] :], qos, mid, bool(first & 8))
