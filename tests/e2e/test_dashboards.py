"""The series that the original's Grafana dashboards ask a broker for."""

import pulsar

from exchange import produce
from hulse import until

# Of topics and namespaces, as both public sets of dashboards query them; those of features that are not there are left out.
ASKED = """
pulsar_topics_count pulsar_subscriptions_count pulsar_producers_count pulsar_consumers_count
pulsar_rate_in pulsar_rate_out pulsar_throughput_in pulsar_throughput_out
pulsar_in_bytes_total pulsar_out_bytes_total pulsar_in_messages_total pulsar_out_messages_total
pulsar_msg_backlog pulsar_storage_size pulsar_storage_read_rate pulsar_storage_write_rate
pulsar_storage_read_latency_count pulsar_storage_write_latency_count
pulsar_storage_write_latency_le_0_5 pulsar_storage_write_latency_le_1 pulsar_storage_write_latency_le_5
pulsar_storage_write_latency_le_10 pulsar_storage_write_latency_le_20 pulsar_storage_write_latency_le_50
pulsar_storage_write_latency_le_100 pulsar_storage_write_latency_le_200 pulsar_storage_write_latency_le_1000
pulsar_storage_write_latency_overflow
pulsar_entry_size_le_128 pulsar_entry_size_le_512 pulsar_entry_size_le_1_kb pulsar_entry_size_le_2_kb pulsar_entry_size_le_4_kb
pulsar_entry_size_le_16_kb pulsar_entry_size_le_100_kb pulsar_entry_size_le_1_mb pulsar_entry_size_overflow
pulsar_subscription_back_log pulsar_subscription_msg_rate_out pulsar_subscription_msg_throughput_out
pulsar_subscription_msg_rate_redeliver pulsar_subscription_unacked_messages
pulsar_ml_cache_evictions pulsar_ml_cache_hits_rate pulsar_ml_cache_hits_throughput pulsar_ml_cache_misses_rate
pulsar_ml_cache_misses_throughput pulsar_ml_cache_used_size
pulsar_instance_publish_latency pulsar_broker_publish_latency pulsar_version_info jvm_info
""".split()


def series(server):
    """Each name with the sum of its values."""
    sums = {}
    for line in server.get("/metrics/", raw=True).splitlines():
        if not line.startswith("#"):
            name, value = line.split("{")[0], float(line.rsplit(" ", 1)[1])
            sums[name] = sums.get(name, 0) + value
    return sums


def test_dashboards_find_what_they_ask_for(configured):
    server = configured(statsUpdateFrequencyInSecs=1)
    client = pulsar.Client(server.url)
    consumer = client.subscribe("t", "s")
    seen = {}

    def is_shown():
        produce(client, "t", "p", 3, batched=False)
        for _ in range(3):
            consumer.acknowledge(consumer.receive(10_000))
        seen.update(series(server))
        return seen.get("pulsar_storage_write_latency_count", 0) > 0 and seen["pulsar_storage_read_rate"] > 0

    until(is_shown, what="a window with writes and reads")
    client.close()
    assert [name for name in ASKED if name not in seen] == []
    ranges = [name for name in seen if name.startswith("pulsar_storage_write_latency_") and not name.endswith(("_sum", "_count"))]
    assert sum(seen[name] for name in ranges) == seen["pulsar_storage_write_latency_count"]
    ranges = [name for name in seen if name.startswith("pulsar_entry_size_le_")]
    assert sum(seen[name] for name in ranges) == seen["pulsar_entry_size_count"]
    # Consumers that keep up are served out of memory.
    assert seen["pulsar_ml_cache_hits_rate"] > 0 and seen["pulsar_ml_cache_misses_rate"] == 0
    assert seen["hulse_publish_latency_seconds_count"] >= 3
