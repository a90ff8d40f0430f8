"""What Kafka's Java client of version 4.3 sends, and older clients do not."""

import subprocess

import languages
import pytest
from kafka_support import kafka  # noqa: F401

pytestmark = pytest.mark.long


def run(server, scenario):
    """Returns the lines that a scenario of `Scenarios.java` prints."""
    command = languages.jvm("kafka_recent", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "Scenarios")
    done = subprocess.run([*command, server.bootstrap, scenario], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


def test_several_topics_are_read_described_and_deleted_by_id(kafka):  # noqa: F811
    assert run(kafka(), "ids") == ["read [log-a, log-b, log-c]", "described [log-a, log-b, log-c]", "left []"]


def test_share_consumers_with_a_record_limit_divide_a_batch(kafka):  # noqa: F811
    assert run(kafka(), "limit") == ["0#1 1#1", "2#1 3#1 4#1", "0#2 1#2 5#1"]


def test_a_renewal_keeps_the_lock_unless_the_group_forbids_it(kafka):  # noqa: F811
    server = kafka(**{"group.share.record.lock.duration.ms": 120_000})
    allowed, forbidden = ["0#1", "locked for 120000", "0#1", "0#1", "0#2"], ["0#1", "InvalidRecordStateException"]
    assert run(server, "renew") == allowed + forbidden


def test_a_job_that_outlasts_its_lock_is_delivered_once(kafka):  # noqa: F811
    assert run(kafka(**{"group.share.record.lock.duration.ms": 15_000}), "long") == ["0#1", "0#1", "0#2", "0#1"]


@pytest.mark.parametrize("entry_format", ["auto", "kafka"])
def test_the_highest_levels_of_zstd_are_stored(kafka, entry_format):  # noqa: F811
    assert run(kafka(entryFormat=entry_format), "zstd") == ["[hello, hello]"]


def test_only_the_invalid_records_of_a_batch_are_blamed(kafka):  # noqa: F811
    # The other records get a plain `KafkaException`. With several invalid ones, the client does not tell their kinds.
    assert run(kafka(), "invalid") == [
        "Kafka Kafka Kafka InvalidRecord Kafka Kafka Kafka Kafka Kafka Kafka",
        "Kafka InvalidTimestamp Kafka",
        "InvalidRecord Kafka InvalidRecord Kafka InvalidRecord",
    ]
