//! The state machines and stored formats of Kafka's group coordinator. No I/O.
