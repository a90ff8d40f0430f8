//! Tests of the listener through a real socket, against a complete broker with in-memory storage.

mod access;
mod client;
mod consuming;
mod credentials;
mod fixture;
mod flow;
mod hostile;
mod lookup;
mod moving;
mod permission_checks;
mod publish_pause;
mod scans;
mod storms;
mod transactions;
