//! The backlogs of absent MQTT sessions: what they keep, and what they cost.
