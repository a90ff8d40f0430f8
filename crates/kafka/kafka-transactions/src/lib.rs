//! The state machine and stored format of Kafka's transaction coordinator. No I/O.
