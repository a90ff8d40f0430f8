//! Histories of a large cluster under the load balancer: the product's reports and decisions, with simulated brokers.
//!
//! Clients enter through one broker, and the load is skewed. In the first part of a history, namespaces heat up and cool
//! down, reports are lost, brokers are cut off from the metadata store or from the leader, and the leader changes. In
//! the second part everything is healed and the load is steady, apart from noise. `checks` has the invariants.
//!
//! [`week`] plays a longer history, in which the load follows a daily cycle and brokers come and go.

mod checks;
mod history;
pub mod week;
mod workload;

pub use self::checks::Summary;

/// The size and the seed of a history.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub seed: u64,
    pub brokers: usize,
    pub bundles: usize,
    pub bug: Option<InjectedBug>,
}

/// A mistake that the invariants must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// Only resource usage counts, as with Pulsar's defaults.
    TrafficIsIgnored,
    /// A decision does not count until a report shows it.
    BookingsAreForgotten,
    /// Brokers write a report only when their bundles change.
    ChangesOfTrafficAreNotReported,
    /// The leader does not notice that a registration is gone.
    LostBrokersAreKept,
    /// The leader reacts to noise, and may move a bundle again at once.
    NoToleranceOrGracePeriod,
    /// An unloaded bundle goes to any broker instead of the chosen one.
    DestinationsAreIgnored,
    /// A bundle that is too large to move is never split.
    BundlesAreNotSplit,
}

impl InjectedBug {
    pub const ALL: [InjectedBug; 7] = [
        InjectedBug::TrafficIsIgnored,
        InjectedBug::BookingsAreForgotten,
        InjectedBug::ChangesOfTrafficAreNotReported,
        InjectedBug::LostBrokersAreKept,
        InjectedBug::NoToleranceOrGracePeriod,
        InjectedBug::DestinationsAreIgnored,
        InjectedBug::BundlesAreNotSplit,
    ];
}

/// Plays a history. The error says which invariant was violated, and when.
pub fn play(plan: Plan) -> Result<Summary, String> {
    history::History::new(plan).play()
}
