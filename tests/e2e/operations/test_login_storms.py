"""A fleet that reconnects at once, and wrong passwords, hold up no message. HULSE_TEST_DEVICES is the fleet's size."""

import asyncio
import contextlib
import multiprocessing
import os
import random
import resource
import socket
import struct
import time
from concurrent.futures import ProcessPoolExecutor

import pytest
from confluent_kafka.admin import AdminClient, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion
from hulse import until
from nodes import host
from reference import ADMIN, secured_standalone

DEVICES = int(os.environ.get("HULSE_TEST_DEVICES", "500"))
HALF_OPEN = DEVICES // 2
ACCEPTED, BAD_CREDENTIALS = 0, 4


def connect_all(address, logins):
    """Returns the code of each MQTT CONNACK. The connections stay open until all have one."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

    async def connect(name, password):
        texts = b"".join(struct.pack(">H", len(text)) + text.encode() for text in (name, name, password))
        body = b"\0\4MQTT\4\xc2\0\0" + texts
        while True:
            reader, writer = await asyncio.open_connection(address, 1883)
            writer.write(bytes([0x10, len(body)]) + body)
            try:
                return (await reader.readexactly(4))[3], writer
            except (asyncio.IncompleteReadError, ConnectionError):
                # It was evicted, because too many connections were half-open.
                writer.close()
                await asyncio.sleep(random.uniform(1, 2) * DEVICES / 1000)

    async def all_at_once():
        answers = await asyncio.wait_for(asyncio.gather(*(connect(*login) for login in logins.items())), 240)
        for _, writer in answers:
            writer.close()
        return [code for code, _ in answers]

    return asyncio.run(all_at_once())


def create(reference, fleet):
    admin = AdminClient(reference.login(ADMIN).kafka_options(reference.addresses))
    info = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096)
    users = [UserScramCredentialUpsertion(name, info, password.encode()) for name, password in fleet.items()]
    for start in range(0, len(users), 100):
        for done in admin.alter_user_scram_credentials(users[start : start + 100]).values():
            done.result()


def test_refused_connections_that_stay_open_count_as_half_open(tmp_path):
    address, limit = host(0).address, 10
    settings = {"mqttListeners": f"mqtt://{address}:1883", "brokerMaxHalfOpenConnections": limit}
    with secured_standalone(tmp_path, **settings) as reference, contextlib.ExitStack() as cleanup:
        (server,) = reference.all
        server.announce("in plaintext|authentication failed|half-open")
        files = f"/proc/{server.process.pid}/fd"
        at_rest = len(os.listdir(files))
        for _ in range(10 * limit):
            connection = cleanup.enter_context(socket.create_connection((address, 1883), 20))
            connection.sendall(b"\x10\x0d\0\4MQTT\4\2\0\0\0\1d")
            assert connection.recv(4, socket.MSG_WAITALL)[3] != ACCEPTED
        assert len(os.listdir(files)) - at_rest < 4 * limit


@pytest.mark.long
def test_logins_delay_no_message_by_a_second(tmp_path):
    address = host(0).address
    settings = {"mqttListeners": f"mqtt://{address}:1883", "brokerMaxHalfOpenConnections": HALF_OPEN}
    with secured_standalone(tmp_path, **settings) as reference:
        (server,) = reference.all
        fleet = {f"d{number}": os.urandom(8).hex() for number in range(DEVICES)}
        create(reference, fleet)
        reference.restart(server)

        def open_files():
            return len(os.listdir(f"/proc/{server.process.pid}/fd"))

        storms = [
            ("first logins", fleet, ACCEPTED),
            ("later logins", fleet, ACCEPTED),
            ("wrong passwords", dict.fromkeys(fleet, "a guess"), BAD_CREDENTIALS),
        ]
        pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        with pool, contextlib.closing(reference.login().pulsar(reference.url)) as client:
            consumer, producer = client.subscribe("t", "s"), client.create_producer("t")
            at_rest = open_files()
            for name, logins, expected in storms:
                until(lambda: open_files() < at_rest + HALF_OPEN / 10, 120, "the end of the last storm")
                peak = 0
                storm, began, delays = pool.submit(connect_all, address, logins), time.monotonic(), []
                while not storm.done():
                    sent = time.monotonic()
                    producer.send(b"x")
                    consumer.acknowledge(consumer.receive())
                    delays.append(time.monotonic() - sent)
                    peak = max(peak, open_files() - at_rest)
                    time.sleep(0.02)
                print(f"{DEVICES} {name} in {time.monotonic() - began:.1f} s; slowest message {max(delays):.3f} s")
                assert storm.result() == [expected] * DEVICES
                assert max(delays) < 1
                # Connections that wait for a password check must not take the files that storage needs.
                assert expected == ACCEPTED or peak < 1.5 * HALF_OPEN
