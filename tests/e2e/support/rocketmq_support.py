"""A small client of RocketMQ's remoting protocol, and the means to start RocketMQ's Java client."""

import base64
import dataclasses
import hashlib
import hmac
import json
import pathlib
import socket
import ssl
import struct
import time
import zlib
from collections.abc import Iterable
from typing import Any

import languages

# For hangs, not for speed.
SECONDS = 60

PULL, QUERY_OFFSET, UPDATE_OFFSET, MAX_OFFSET, HEARTBEAT, UNREGISTER, SEND_BACK = 11, 14, 15, 30, 34, 35, 36
END_TRANSACTION, MEMBERS, CHECK_TRANSACTION, MEMBERS_CHANGED, LOCK, UNLOCK, ROUTE = 37, 38, 39, 40, 41, 42, 105
SEND, SEND_BATCH, CREATE_TOPIC, LIST_TOPICS = 310, 320, 17, 206

ILLEGAL, UNAVAILABLE, NO_PERMISSION, NO_TOPIC = 13, 14, 16, 17
NOT_FOUND, SKIPPED, OFFSET_MOVED, NO_OFFSET = 19, 20, 21, 22

COMMIT, ROLLBACK = 8, 12


def java(folder: pathlib.Path, name_server: str, main: str, trusted: str | None = None) -> list[str]:
    """Builds the programs in `rocketmq_java`, and returns how to start one. The client writes only to `folder`."""
    properties = {
        "rocketmq.namesrv.addr": name_server,
        "rocketmq.log.root": folder / "client-logs",
        "rocketmq.client.localOffsetStoreDir": folder / "client-offsets",
        "rocketmq.client.rebalance.waitInterval": 1000,
        "rocketmq.client.rebalance.lockInterval": 1000,
        "rocketmq.client.rebalance.lockMaxLiveTime": 4000,
        "user.home": folder,
    }
    if trusted:
        properties |= {"tls.test.mode.enable": "false", "tls.client.authServer": "true"}
        properties["tls.client.trustCertPath"] = trusted
    options = [f"-D{name}={value}" for name, value in properties.items()]
    command: list[str] = languages.jvm("rocketmq_java", *options, f"hulse.rocketmq.{main}")
    return command


@dataclasses.dataclass
class Command:
    code: int
    fields: dict[str, str]
    body: bytes = b""
    remark: str = ""
    opaque: int = 0
    flag: int = 0


@dataclasses.dataclass
class Message:
    body: bytes
    properties: dict[str, str]
    topic: str
    offset: int
    physical_offset: int
    born_ms: int
    stored_ms: int
    reconsume_times: int


def encode_properties(properties: dict[str, Any]) -> str:
    return "".join(f"{name}\x01{value}\x02" for name, value in properties.items())


def encode_batch(messages: Iterable[tuple[bytes, dict[str, Any]]]) -> bytes:
    batch = b""
    for body, properties in messages:
        text = encode_properties(properties).encode()
        batch += struct.pack(">5i", 22 + len(body) + len(text), 0, 0, 0, len(body))
        batch += body + struct.pack(">h", len(text)) + text
    return batch


def decode_messages(data: bytes) -> list[Message]:
    head, messages, at = struct.Struct(">iIIiiqqiq8xq8xi8xi"), [], 0
    while at < len(data):
        size, _, crc, _, _, offset, physical, _, born_ms, stored_ms, times, body_bytes = head.unpack_from(data, at)
        rest, at = data[at + head.size : at + size], at + size
        body, rest = rest[:body_bytes], rest[body_bytes:]
        assert crc == zlib.crc32(body) & 0x7FFFFFFF
        topic, text = rest[1 : 1 + rest[0]].decode(), rest[3 + rest[0] :].decode()
        properties = dict(item.split("\x01", 1) for item in text.split("\x02") if item)
        messages.append(Message(body, properties, topic, offset, physical, born_ms, stored_ms, times))
    return messages


class Client:
    """One connection. With an access key it signs its requests."""

    def __init__(
        self,
        port: int,
        key: str | None = None,
        secret: str = "",
        tls: ssl.SSLContext | None = None,
        address: str = "127.0.0.1",
    ) -> None:
        self.socket = socket.create_connection((address, port), timeout=SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        self.input, self.key, self.secret, self.opaque = self.socket.makefile("rb"), key, secret, 0
        self.responses: dict[int, Command] = {}
        self.pushed: list[Command] = []

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def frame(self, code: int, body: bytes = b"", one_way: bool = False, **values: Any) -> bytes:
        fields = {name: str(value) for name, value in values.items()}
        if self.key:
            fields["AccessKey"] = self.key
            signed = "".join(fields[name] for name in sorted(fields)).encode() + body
            fields["Signature"] = base64.b64encode(hmac.digest(self.secret.encode(), signed, hashlib.sha1)).decode()
        self.opaque += 1
        named = {"code": code, "language": "PYTHON", "version": 475, "opaque": self.opaque, "flag": 2 * one_way}
        header = json.dumps(named | {"extFields": fields}).encode()
        return struct.pack(">ii", 4 + len(header) + len(body), len(header)) + header + body

    def start(self, code: int, body: bytes = b"", **fields: Any) -> int:
        """Sends a request, and returns the number with which to ask for its response."""
        self.socket.sendall(self.frame(code, body, **fields))
        return self.opaque

    def read(self) -> None:
        prefix = self.input.read(8)
        if not prefix:
            raise ConnectionResetError("closed by the server")
        size, header_bytes = struct.unpack(">ii", prefix)
        header = json.loads(self.input.read(header_bytes))
        body = self.input.read(size - 4 - header_bytes)
        command = Command(
            header["code"], header["extFields"], body, header.get("remark", ""), header["opaque"], header["flag"]
        )
        if command.flag & 1:
            self.responses[command.opaque] = command
        else:
            self.pushed.append(command)

    def response(self, opaque: int) -> Command:
        while opaque not in self.responses:
            self.read()
        return self.responses.pop(opaque)

    def next_pushed(self, code: int) -> Command:
        """Returns the server's next request of this kind, and drops those before it."""
        while True:
            while not self.pushed:
                self.read()
            if (command := self.pushed.pop(0)).code == code:
                return command

    def ask(self, code: int, body: bytes = b"", **fields: Any) -> Command:
        return self.response(self.start(code, body, **fields))

    def must(self, code: int, body: bytes = b"", **fields: Any) -> Command:
        return succeeded(self.ask(code, body, **fields))

    def send(self, topic: str, body: bytes, properties: dict[str, Any] | None = None, **fields: Any) -> Command:
        return self.ask(SEND, body, **send_fields(topic, properties) | fields)

    def prepare(self, topic: str, body: bytes, group: str = "p") -> int:
        """Sends a half message, and returns the number by which its transaction is ended."""
        sent = succeeded(self.send(topic, body, {"TRAN_MSG": "true", "PGROUP": group}, f=4))
        return int(sent.fields["msgId"][-16:], 16)

    def end(self, transaction: int | str, outcome: int, group: str = "p") -> None:
        self.must(END_TRANSACTION, producerGroup=group, commitLogOffset=transaction, commitOrRollback=outcome)

    def start_pull(self, topic: str, offset: int, wait_ms: int = 0, tags: str | None = None, **fields: Any) -> int:
        flags = 2 * (wait_ms > 0) + 4 * (tags is not None)
        named: dict[str, Any] = {"consumerGroup": "g", "topic": topic, "queueId": 0, "queueOffset": offset}
        named |= {"maxMsgNums": 32, "sysFlag": flags, "suspendTimeoutMillis": wait_ms, "subscription": tags or ""}
        return self.start(PULL, **named | fields)

    def pull(self, topic: str, offset: int, **options: Any) -> Command:
        return self.response(self.start_pull(topic, offset, **options))

    def receive(self, topic: str, count: int, offset: int = 0, **options: Any) -> list[Message]:
        """Pulls until there are at least so many messages."""
        messages: list[Message] = []
        deadline = time.monotonic() + SECONDS
        while len(messages) < count:
            pulled = self.pull(topic, offset, wait_ms=5000, **options)
            assert pulled.code in (0, NOT_FOUND, SKIPPED) and time.monotonic() < deadline, (pulled, messages[-3:])
            messages += decode_messages(pulled.body)
            offset = int(pulled.fields["nextBeginOffset"])
        return messages

    def end_of(self, topic: str, queue: int = 0) -> int:
        return int(self.must(MAX_OFFSET, topic=topic, queueId=queue).fields["offset"])

    def commit(self, topic: str, offset: int, group: str = "g", queue: int = 0) -> None:
        self.must(UPDATE_OFFSET, consumerGroup=group, topic=topic, queueId=queue, commitOffset=offset)

    def committed(self, topic: str, group: str = "g", queue: int = 0) -> int | None:
        found = self.ask(QUERY_OFFSET, consumerGroup=group, topic=topic, queueId=queue, setZeroIfNotFound="false")
        return None if found.code == NO_OFFSET else int(succeeded(found).fields["offset"])

    def join(self, client_id: str, topic: str, tags: str = "*", group: str = "g", version: int = 1) -> None:
        subscription = {"topic": topic, "subString": tags, "subVersion": version, "expressionType": "TAG"}
        consumers = [{"groupName": group, "subscriptionDataSet": [subscription]}]
        self.must(HEARTBEAT, json.dumps({"clientID": client_id, "consumerDataSet": consumers}).encode())

    def join_producers(self, group: str = "p") -> None:
        self.must(HEARTBEAT, json.dumps({"clientID": "producer", "producerDataSet": [{"groupName": group}]}).encode())

    def members(self, group: str = "g") -> list[str]:
        found = self.ask(MEMBERS, consumerGroup=group)
        return json.loads(found.body)["consumerIdList"] if found.code == 0 else []

    def lock(self, client_id: str, topic: str, queues: Iterable[int], code: int = LOCK) -> list[int]:
        named = [{"topic": topic, "brokerName": "b", "queueId": queue} for queue in queues]
        answer = self.must(code, json.dumps({"consumerGroup": "g", "clientId": client_id, "mqSet": named}).encode())
        return [queue["queueId"] for queue in json.loads(answer.body)["lockOKMQSet"]]


def send_fields(topic: str, properties: dict[str, Any] | None = None) -> dict[str, Any]:
    """The fields of a send to queue 0: `e` is the queue, `f` has the system flags, and `g` is the time."""
    return {
        "a": "p",
        "b": topic,
        "e": 0,
        "f": 0,
        "g": 1_700_000_000_000,
        "h": 0,
        "i": encode_properties(properties or {}),
    }


def succeeded(response: Command) -> Command:
    assert response.code == 0, response
    return response
