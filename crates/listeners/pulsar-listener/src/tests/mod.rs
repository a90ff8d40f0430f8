//! Tests of the listener through a real socket, against a complete broker with in-memory storage.

mod access;
mod client;
mod consuming;
mod credentials;
mod finding;
mod flow;
mod hostile;
mod moving;
mod resting;
mod rights;
mod stage;
mod transactions;
