//! The network layer that all protocol listeners share.
