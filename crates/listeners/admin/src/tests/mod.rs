//! Requests against a broker in memory, as tables: what is sent, what comes back.

mod authentication;
mod deletion;
mod endpoints;
mod old_names;
mod placement;
mod rights;
mod schemas;
mod serving;
mod stage;
mod tenancy;
mod topic_policies;
mod topics;
mod transactions;
