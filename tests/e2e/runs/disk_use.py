"""Checks that the disk use of the compose cluster stays flat: cargo xtask soak disk-use

The cluster runs as local processes, with the keys of its compose file and no others. Clients write and consume a
multiple of a bookie's disk quota while every bookie and broker is restarted. The bookies are not told the quota, so it
is ordinary garbage collection that must keep them below it.
"""

import contextlib
import pathlib
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pulsar
from containers import PACKAGING, Deployment, compose_services
from long_runs import Options
from processes import disk_mb

BOOKIES = ["bookie-1", "bookie-2", "bookie-3"]
BROKERS = ["broker-1", "broker-2", "broker-3"]
TOPICS = 3
SEGMENT_MB = 64
# Each message has one MB, of which the first eight bytes are its number.
PADDING = bytes((1 << 20) - 8)


class Load:
    """One producer and one consumer on each topic. A message is consumed before the next is sent."""

    def __init__(self, url: str, total_mb: int, rate_mb: float) -> None:
        self.client = pulsar.Client(url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
        self.messages, self.interval = -(-total_mb // TOPICS), TOPICS / rate_mb
        self.consumed = [0] * TOPICS
        self.is_stopped = threading.Event()

    def progress(self) -> float:
        return sum(self.consumed) / (self.messages * TOPICS)

    def run(self, topic: int) -> None:
        consumer = self.client.subscribe(f"t{topic}", "s")
        producer = self.client.create_producer(f"t{topic}", send_timeout_millis=60_000)
        for number in range(self.messages):
            due, payload = time.monotonic() + self.interval, b"%8d" % number + PADDING
            producer.send(payload)
            # A restart may repeat earlier messages.
            while (message := consumer.receive(60_000)).data() != payload:
                assert int(message.data()[:8]) < number, f"message {number} of topic {topic} is lost or changed"
            # This fails while the consumer reconnects. The next acknowledgement makes up for it.
            with contextlib.suppress(pulsar.PulsarException):
                consumer.acknowledge_cumulative(message)
            self.consumed[topic] += 1
            if self.is_stopped.wait(due - time.monotonic()):
                return


def restart_all(cluster: Deployment, load: Load) -> None:
    """Restarts one server after the other, during the middle third of the load."""
    for index, name in enumerate(BOOKIES + BROKERS):
        while load.progress() < (6 + index) / 18:
            if load.is_stopped.wait(0.1):
                return
        cluster.stop(name)
        cluster.start(name)
        assert load.progress() < 1, "the load ended before the restarts did: lower --rate-mb"
        print(f"restarted {name}", flush=True)


def measure(cluster: Deployment, load: Load, quota_mb: int) -> list[int]:
    """Returns the highest disk use of all bookies together in each third of the load."""
    peaks, fullest, reported = [0, 0, 0], 0, 0
    with ThreadPoolExecutor(TOPICS + 1) as threads:
        tasks = [threads.submit(load.run, topic) for topic in range(TOPICS)]
        tasks.append(threads.submit(restart_all, cluster, load))
        try:
            while len([task.result() for task in tasks if task.done()]) < len(tasks):
                time.sleep(0.25)
                used, progress = [int(disk_mb(cluster.folder / name / "data")) for name in BOOKIES], load.progress()
                third = min(int(progress * 3), 2)
                peaks[third], fullest = max(peaks[third], sum(used)), max(fullest, *used)
                assert fullest <= quota_mb, f"a bookie is above its quota after {sum(load.consumed)} MB: {used} MB"
                if int(progress * 20) > reported:
                    reported = int(progress * 20)
                    print(f"{sum(load.consumed):6} MB consumed; the bookies use {used} MB", flush=True)
        finally:
            load.is_stopped.set()
    print(f"the fullest bookie used {fullest} of {quota_mb} MB")
    return peaks


def main() -> None:
    parser = Options("soak disk-use", __doc__)
    parser.add("--quota-mb", 1024, "disk space that each bookie may use")
    parser.add("--times", 10.0, "multiple of the quota that is written")
    parser.add("--rate-mb", 48.0, "highest rate, in MB a second")
    options = parser.parse_args()
    services = compose_services("-f", PACKAGING / "cluster/compose.yaml")
    with tempfile.TemporaryDirectory() as folder, Deployment(pathlib.Path(folder), services) as cluster:
        cluster.start()
        url = f"pulsar://{cluster.address('proxy', 6650)}"
        load = Load(url, int(options.quota_mb * options.times), options.rate_mb)
        try:
            before, during, after = measure(cluster, load, options.quota_mb)
        finally:
            load.client.shutdown()
            errors = [line for name in BOOKIES + BROKERS for line in cluster.log(name).splitlines() if "ERROR" in line]
            print(*errors[:20], sep="\n")
    print(f"all bookies used at most {before} MB before the restarts, {during} MB during them and {after} MB after")
    # Space is taken in segments, and a bookie keeps for reuse those that it needed at its busiest moment.
    assert after <= before + 3 * SEGMENT_MB * len(BOOKIES), "the disk use grows"
    assert not errors, "a server has logged an error"


if __name__ == "__main__":
    main()
