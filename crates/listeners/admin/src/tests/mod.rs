//! Tests of the HTTP listener against an in-memory broker, mostly as tables of requests and expected responses.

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
