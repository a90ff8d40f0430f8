//! Kafka record batches, and their conversion to and from Pulsar entries. No I/O.
