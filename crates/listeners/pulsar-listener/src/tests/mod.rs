//! The door through a real socket, in front of a whole broker on storage in memory.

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
