//! What somebody may do: callers, rights, and the decision over what operators have granted.
//!
//! Pure. Who a caller is was found out before, by the doors; policies are handed in by the broker. Nothing here knows a socket,
//! a frame or a route, and what cannot be decided is refused.

mod caller;
mod decision;
mod right;

pub use self::caller::Caller;
pub use self::decision::{Authorization, Denied, Facts};
pub use self::right::{
    Access, BrokerOperation, NamespaceOperation, PolicyName, Right, TenantOperation, TopicOperation,
};
