//! Authorization: callers, permissions, and the decision whether a caller has a permission under the grants that
//! operators have stored.
//!
//! The crate is pure: the listeners have already authenticated the caller, and the broker passes in the policies. It
//! must not depend on sockets, protocol frames or HTTP routes. Read [`Permission`] and [`Authorization::decide`] first.
//! The tests are in `decision/tests.rs`.
//!
//! # Invariants
//!
//! - A route or command exists only together with the permission that it requires.
//! - Whatever cannot be decided is denied.
//!
//! # Where to change what
//!
//! - The list of permissions: `permission`.
//! - Which roles have which permission: `decision`.
//! - Which ACLs are stored as grants: `stored_acls`.
//! - What RabbitMQ's management API stores beside them: `amqp_permissions`.

pub mod amqp_permissions;
mod caller;
mod decision;
mod permission;
mod scope;
pub mod stored_acls;

pub use self::caller::{Caller, UserNode, first_role, role_list};
pub use self::decision::{Authorization, Denied, ResourceContext, Rights};
pub use self::permission::{
    Access, BrokerOperation, NamespaceOperation, Permission, PolicyName, TenantOperation, TopicOperation,
};
pub use self::scope::{DEAD_LETTER_SUBSCRIPTION, FunctionScope, WORKER_ROLE};
