"""Finds the last of a million messages, and measures publishes to another topic meanwhile."""

import concurrent.futures
import json
import time
from collections.abc import Callable

import pulsar
from console_support import TOPICS
from hulse import Server
from long_runs import Options, exit_on_misses, report
from measuring import p99, standalone
from pulsar_support import connected

MAX_SECONDS, MAX_RATIO = 5, 2


def fill(server: Server, app: pulsar.Client, topic: str, count: int) -> None:
    producer = app.create_producer(topic, batching_enabled=topic == "batched", block_if_queue_full=True)
    assert server.call("PUT", f"{TOPICS}/{topic}/subscription/keep")[0] == 204
    for number in range(count):
        value = json.dumps({"order": {"id": number}, "note": f"parcel-{number}-", "address": "x" * 40})
        producer.send_async(value.encode(), lambda *_: None, partition_key=f"key-{number}")
    producer.flush()
    producer.close()
    # The search must not profit from the entry cache.
    assert server.call("PUT", f"{TOPICS}/{topic}/unload")[0] == 204


def publish_during(producer: pulsar.Producer, work: Callable[..., None], *arguments: object) -> list[float]:
    """Returns the latencies of publishes, in milliseconds, with a pause of a millisecond after each."""
    latencies = []
    with concurrent.futures.ThreadPoolExecutor() as pool:
        working = pool.submit(work, *arguments)
        while not working.done():
            started = time.perf_counter()
            producer.send(b"x" * 100)
            latencies.append((time.perf_counter() - started) * 1000)
            time.sleep(0.001)
        working.result()
    return latencies


def measure(server: Server, producer: pulsar.Producer, topic: str, last: int, rounds: int) -> None:
    conditions = [f"key=key-{last}", f"text=PARCEL-{last}-", f"field=order.id={last}"]
    seconds: dict[str, list[float]] = {condition: [] for condition in conditions}

    def search(condition: str) -> None:
        started = time.monotonic()
        steps = [server.get(path := f"{TOPICS}/{topic}/search?{condition}")]
        while steps[-1]["next"] is not None:
            steps.append(server.get(f"{path}&from={steps[-1]['next']}&end={steps[-1]['end']}"))
        assert [one["offset"] for step in steps for one in step["messages"]] == [last]
        seconds[condition].append(time.monotonic() - started)

    quiet, busy = [], []
    for condition in conditions * rounds:
        quiet += publish_during(producer, time.sleep, 1)
        busy += publish_during(producer, search, condition)
    for condition, times in seconds.items():
        line = f"{topic}, {condition}: found among {last + 1} in at most {max(times):.2f} s"
        report(f"{line}; the limit is {MAX_SECONDS} s", max(times) <= MAX_SECONDS)
    before, during = p99(quiet), p99(busy)
    line = f"{topic}: publish p99 {before:.2f} ms without a search, {during:.2f} ms with one"
    report(f"{line}, ratio {during / before:.2f}; the limit is {MAX_RATIO}", during <= MAX_RATIO * before)


def main() -> None:
    parser = Options("bench search", __doc__)
    parser.add("--messages", 1_000_000, "of about 100 bytes, with and without batches")
    parser.add("--rounds", 3, "of a search by key, by text and by field")
    options = parser.parse_args()
    with standalone() as server, connected(server) as app:
        other = app.create_producer("other")
        for topic in ("batched", "unbatched"):
            fill(server, app, topic, options.messages)
            measure(server, other, topic, options.messages - 1, options.rounds)
    exit_on_misses()


if __name__ == "__main__":
    main()
