"""Kills a standalone again and again under RocketMQ's Java client. No confirmed message may be lost, whether it is
plain, delayed, transactional or retried, and none that was rolled back may arrive."""

import pathlib
import subprocess
from collections.abc import Iterable, Iterator

from hulse import Server, free_port
from long_runs import Options, evenly, kill_under_load, report, restart, run_cases
from rocketmq_support import java

SETTINGS = {"messageDelayLevel": "1s", "transactionTimeOut": 1000, "transactionCheckInterval": 2000}


def run(folder: pathlib.Path, messages: int, kills: int) -> None:
    address, result = f"127.0.0.1:{free_port()}", []
    server = Server(folder / "data", settings=SETTINGS | {"rocketmqListeners": f"rocketmq://{address}"})
    command = [*java(folder, address, "Crash"), address, str(messages)]

    def load(lines: Iterable[str]) -> Iterator[int]:
        for line in lines:
            kind, _, values = line.partition(" ")
            if kind == "confirmed":
                yield int(values)
            elif kind == "result":
                result[:] = values.split()

    with (
        server.running(),
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as client,
    ):
        try:
            kill_under_load(load(client.stdout), evenly(kills, messages), lambda _: restart(server))
        finally:
            client.kill()
    confirmed, received, repeated = map(int, result[:3])
    report(f"{confirmed} of {messages} messages confirmed, with {kills} kills", confirmed == messages)
    report(f"{confirmed - received} lost, {repeated} repeated", received == confirmed)
    report(f"a message that was rolled back arrived: {result[3]}", result[3] == "false")


def main() -> None:
    parser = Options("soak rocketmq", __doc__)
    parser.add("--messages", 100_000)
    parser.add("--kills", 10)
    options = parser.parse_args()
    run_cases(["kills"], lambda _, folder: run(folder, options.messages, options.kills))


if __name__ == "__main__":
    main()
