"""The short form of `crowd.py`."""

import pytest
from crowd import crowd
from hulse import Server

pytestmark = pytest.mark.long


def test_each_message_of_a_thousand_producers_reaches_one_consumer(tmp_path):
    server = Server(tmp_path / "data").start()
    figures = crowd(server, topics=100, connections=20, producers=1000, consumers=1000)
    print(figures)
    server.stop()
    assert server.unannounced() == []
