"""What a tenant with limits is refused, as its administrator and librdkafka see it."""

from confluent_kafka import KafkaError
from hulse import until
from kafka_support import SECONDS, kafka, produce
from test_authentication import token
from test_kafka import guarded

assert kafka and guarded  # Fixtures.

TENANT = "/admin/v2/tenants/public"


def test_only_a_superuser_allows_another_cluster_to_a_tenant_with_limits(guarded):
    server = guarded()
    assert server.call("PUT", "/admin/v2/clusters/other", {"serviceUrl": server.web})[0] < 300

    def allow(role, *others):
        server.headers = {"Authorization": f"Bearer {token(role)}"}
        return server.call("POST", TENANT, {"adminRoles": ["joe"], "allowedClusters": ["standalone", *others]})

    assert [allow("admin")[0], allow("joe", "other")[0], allow("admin")[0]] == [204] * 3
    assert server.call("POST", f"{TENANT}/limits", {"topics": 10})[0] == 204
    status, reason = allow("joe", "other")
    assert status == 403 and "ask a superuser" in reason
    assert server.get(TENANT)["allowedClusters"] == ["standalone"]
    assert [allow("admin", "other")[0], allow("joe", "other")[0], allow("joe")[0]] == [204] * 3


def test_a_kafka_producer_at_a_limit_fails_without_waiting_for_its_timeout(kafka):
    server = kafka()
    admitted = server.producer()
    produce(admitted, "only", [b"x"])
    assert server.call("POST", f"{TENANT}/limits", {"topics": 1, "connections": 1})[0] == 204
    until(lambda: server.get(f"{TENANT}/usage").get("connections", {}).get("isReached"))

    def refusal(topic):
        errors, producer = [], server.producer(message_timeout_ms=0)
        producer.produce(topic, b"x", on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(SECONDS) == 0
        return errors[0].code()

    assert [refusal("only"), refusal("new")] == [KafkaError.POLICY_VIOLATION, KafkaError.TOPIC_EXCEPTION]
