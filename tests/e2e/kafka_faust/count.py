"""Counts the values of the topic `words` into `counts`. The value `-WORD` deletes a count. BOOTSTRAP is the server."""

import os
from collections.abc import AsyncIterable

import faust

app = faust.App(
    "count",
    broker=f"kafka://{os.environ['BOOTSTRAP']}",
    topic_partitions=1,
    topic_disable_leader=True,
    broker_session_timeout=10,
    web_enabled=False,
)
words = app.topic("words", value_serializer="raw")
counts = app.topic("counts", key_serializer="raw", value_serializer="raw")
table = app.Table("counts", default=int)


@app.agent(words)
async def count(stream: AsyncIterable[bytes]) -> None:
    async for value in stream:
        word = value.decode()
        if word.startswith("-"):
            del table[word[1:]]
        else:
            table[word] += 1
            await counts.send(key=value, value=b"%d" % table[word])


if __name__ == "__main__":
    app.main()
