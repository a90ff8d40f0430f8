"""Kills a standalone again and again under RocketMQ's Java client. No confirmed message may be lost, whether it is
plain, delayed, transactional or retried, and none that was rolled back may arrive."""

import argparse
import pathlib
import subprocess
import sys
import tempfile
import time

from hulse import Server, free_port
from rocketmq_support import java

SETTINGS = {"messageDelayLevel": "1s", "transactionTimeOut": 1000, "transactionCheckInterval": 2000}


def run(folder: pathlib.Path, messages: int, kills: int) -> bool:
    address = f"127.0.0.1:{free_port()}"
    server = Server(folder / "data", settings=SETTINGS | {"rocketmqListeners": f"rocketmq://{address}"})
    command = [*java(folder, address, "Crash"), address, str(messages)]
    server.start()
    began, killed, result = time.monotonic(), 0, []
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as client:
        try:
            for line in client.stdout or ():
                kind, _, values = line.partition(" ")
                if kind == "confirmed" and killed < kills and int(values) >= (killed + 1) * messages / (kills + 1):
                    server.kill9()
                    server.start()
                    killed += 1
                elif kind == "result":
                    result = values.split()
        finally:
            client.kill()
            server.stop()
    confirmed, received, repeated = map(int, result[:3])
    print(f"{confirmed} of {messages} messages confirmed in {time.monotonic() - began:.0f} s, with {killed} kills")
    print(f"{confirmed - received} lost, {repeated} repeated; a message that was rolled back arrived: {result[3]}")
    return confirmed == received == messages and killed == kills and result[3] == "false"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--kills", type=int, default=10)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="hulse-rocketmq-") as folder:
        has_passed = run(pathlib.Path(folder), options.messages, options.kills)
    print("passed" if has_passed else "FAILED")
    sys.exit(not has_passed)


if __name__ == "__main__":
    main()
