//! Tests of the HTTP listener against an in-memory broker, mostly as tables of requests and expected responses.

mod authentication;
mod deletion;
mod endpoints;
mod fixture;
mod input;
mod last_hour;
mod names;
mod permission_checks;
mod placement;
mod producing;
mod schemas;
mod serving;
mod tenancy;
mod topic_policies;
mod topics;
mod transactions;
mod v1_names;
