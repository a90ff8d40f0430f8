"""Counts the keys of the topic `words` into `counts`, exactly once. Arguments: bootstrap servers, state directory."""

import sys

from quixstreams import Application, State


def count(_: bytes, state: State) -> int:
    total: int = state.get("count", 0) + 1
    state.set("count", total)
    return total


application = Application(
    broker_address=sys.argv[1],
    state_dir=sys.argv[2],
    consumer_group="count",
    processing_guarantee="exactly-once",
    auto_offset_reset="earliest",
    commit_interval=0.2,
    consumer_extra_config={"session.timeout.ms": 10_000},
)
words = application.dataframe(application.topic("words", value_deserializer="bytes"))
words.apply(count, stateful=True).to_topic(application.topic("counts"))
application.run()
