//! Kafka's protocol on Pulsar topics.
