"""A fleet that reconnects at once, and wrong passwords, hold up no message. HULSE_TEST_DEVICES is the fleet's size."""

import asyncio
import contextlib
import multiprocessing
import os
import resource
import struct
import time
from concurrent.futures import ProcessPoolExecutor

import pytest
from nodes import host
from reference import secured_standalone

DEVICES = int(os.environ.get("HULSE_TEST_DEVICES", "500"))
ACCEPTED, BAD_CREDENTIALS = 0, 4


def connect_all(address, logins):
    """Returns the code of each MQTT CONNACK. The connections stay open until all have one."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

    async def connect(name, password):
        reader, writer = await asyncio.open_connection(address, 1883)
        texts = b"".join(struct.pack(">H", len(text)) + text.encode() for text in (name, name, password))
        body = b"\0\4MQTT\4\xc2\0\0" + texts
        writer.write(bytes([0x10, len(body)]) + body)
        return (await reader.readexactly(4))[3], writer

    async def all_at_once():
        answers = await asyncio.wait_for(asyncio.gather(*(connect(*login) for login in logins.items())), 240)
        for _, writer in answers:
            writer.close()
        return [code for code, _ in answers]

    return asyncio.run(all_at_once())


@pytest.mark.long
def test_logins_delay_no_message_by_a_second(tmp_path):
    address = host(0).address
    with secured_standalone(tmp_path, mqttListeners=f"mqtt://{address}:1883") as reference:
        fleet = {f"d{number}": reference.request("PUT", f"/admin/v2/users/d{number}") for number in range(DEVICES)}
        reference.restart(reference.all[0])
        storms = [
            ("first logins", fleet, ACCEPTED),
            ("later logins", fleet, ACCEPTED),
            ("wrong passwords", dict.fromkeys(fleet, "a guess"), BAD_CREDENTIALS),
        ]
        pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        with pool, contextlib.closing(reference.login().pulsar(reference.url)) as client:
            consumer, producer = client.subscribe("t", "s"), client.create_producer("t")
            for name, logins, expected in storms:
                storm, began, delays = pool.submit(connect_all, address, logins), time.monotonic(), []
                while not storm.done():
                    sent = time.monotonic()
                    producer.send(b"x")
                    consumer.acknowledge(consumer.receive())
                    delays.append(time.monotonic() - sent)
                    time.sleep(0.02)
                print(f"{DEVICES} {name} in {time.monotonic() - began:.1f} s; slowest message {max(delays):.3f} s")
                assert storm.result() == [expected] * DEVICES
                assert max(delays) < 1
