"""The pipeline of `examples/cdc-to-search` at a small size, through the worker and with a table as the index."""

import languages
from change_data_run import Pipeline, TableIndex
from connector_targets_database import Mariadb
from kafka_support import produce
from wasm_support import path_with_hulse_io


def test_the_index_equals_the_table_after_kills_and_follows_maxwell(tmp_path, monkeypatch):
    for server in (Mariadb, TableIndex):
        if server.missing():
            languages.missing(server.missing())
    monkeypatch.setenv("PATH", path_with_hulse_io())
    with Pipeline(tmp_path, TableIndex).running() as pipeline:
        table = pipeline.survive(800)

        def send(messages):
            producer = pipeline.server.producer(compression_type="snappy")
            for key, value in messages:
                produce(producer, "changes", [value.encode()], key=key)

        pipeline.follow_maxwell(send, table)
    assert pipeline.server.unannounced() == []
