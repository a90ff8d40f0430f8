//! Divides a rate between brokers. All amounts are fractions of the cluster's rate, and nothing here does I/O.
//!
//! The shares are max-min fair: a broker that needs little gets what it needs, and the others divide the rest equally.
//! Shares follow the demand with a delay of a round or two, so the cluster can exceed its rate for a moment. The
//! coordinator counts that excess, and lowers all shares until it is paid back.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_types::LimitedResource;
use rate_limit::{Charged, Limit, Rate, Rates};

use super::messages::{Demand, RateKey, RateOwner};

/// A broker that uses this much of its share is taken to want more.
const NEARLY_ALL: f64 = 0.9;

/// A rate without traffic is reported for this many more rounds.
const IDLE_ROUNDS: u32 = 10;

/// This many brokers that have had no traffic can begin at the full rate together. In a larger cluster each begins with
/// less, but at least with [`MIN_IDLE_SHARE`].
const IDLE_BROKERS: f64 = 4.0;
const MIN_IDLE_SHARE: f64 = 0.1;

/// The most that the cluster can save up, and owe, in seconds of its rate.
const MAX_CREDIT_S: f64 = 2.0;
const MAX_DEBT_S: f64 = 30.0;

/// The time over which credit is spent and debt is paid back.
const SETTLING_S: f64 = 5.0;

/// The fraction of the rate that is handed out while a large debt is paid back.
const MIN_TOTAL: f64 = 0.2;

/// The coordinator's view of one rate.
pub(super) struct ClusterRate {
    /// The seconds of the rate that the cluster has not used. It is negative after an excess.
    balance_s: f64,
    balanced_at: Duration,
    /// The last demand of each broker, and when it came.
    demands: BTreeMap<String, (Demand, Duration)>,
}

/// One broker's view of all rates.
#[derive(Default)]
pub(super) struct LocalRates {
    rates: BTreeMap<RateKey, LocalRate>,
    measured_at: Duration,
    /// The number of brokers in the last advice.
    brokers: usize,
}

#[derive(Default)]
struct LocalRate {
    /// What the limiter had been charged for at the last round.
    charged: Charged,
    /// The number of further rounds in which it is reported even without traffic.
    rounds_left: u32,
    /// `None` while it is not reported.
    share: Option<f64>,
}

/// The measurement of one round. A rate that is not added to it is forgotten.
pub(super) struct Measuring<'a> {
    local: &'a mut LocalRates,
    earlier: BTreeMap<RateKey, LocalRate>,
    seconds: f64,
    demands: Vec<(RateKey, Demand)>,
}

impl ClusterRate {
    pub(super) fn new(now: Duration) -> Self {
        Self { balance_s: MAX_CREDIT_S, balanced_at: now, demands: BTreeMap::new() }
    }

    /// Records a broker's demand, and returns its share.
    pub(super) fn share(&mut self, broker: &str, demand: Demand, now: Duration) -> f64 {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.balanced_at, now));
        let balance_s = self.balance_s + elapsed.as_secs_f64() - demand.used * demand.seconds;
        self.balance_s = balance_s.clamp(-MAX_DEBT_S, MAX_CREDIT_S);
        self.demands.insert(broker.to_owned(), (demand, now));

        let others = self.demands.iter().filter(|(other, _)| *other != broker).map(|(_, (demand, _))| demand);
        let mut needs = Vec::from_iter(others.map(|other| if other.wants_more { f64::INFINITY } else { other.used }));
        needs.sort_by(f64::total_cmp);
        let (mut left, mut takers) = ((1.0 + self.balance_s / SETTLING_S).max(MIN_TOTAL), needs.len() as f64 + 1.0);
        for need in needs {
            if need >= left / takers {
                break;
            }
            (left, takers) = (left - need, takers - 1.0);
        }
        (left / takers).min(1.0)
    }

    /// Forgets the demands that came before this time, and returns whether any is left.
    pub(super) fn keep_since(&mut self, time: Duration) -> bool {
        self.demands.retain(|_, (_, at)| *at >= time);
        !self.demands.is_empty()
    }

    /// Returns the fraction that all brokers use together, and whether any of them wants more.
    pub(super) fn total(&self) -> (f64, bool) {
        self.demands.values().fold((0.0, false), |(used, more), (one, _)| (used + one.used, more || one.wants_more))
    }
}

impl LocalRates {
    pub(super) fn measure(&mut self, now: Duration) -> Measuring<'_> {
        let seconds = now.saturating_sub(std::mem::replace(&mut self.measured_at, now)).as_secs_f64().max(1e-3);
        Measuring { earlier: std::mem::take(&mut self.rates), local: self, seconds, demands: Vec::new() }
    }

    pub(super) fn set_shares<'a>(&mut self, shares: impl Iterator<Item = (&'a RateKey, f64)>, brokers: usize) {
        self.brokers = brokers;
        for (key, share) in shares {
            self.rates.entry(key.clone()).or_default().share = Some(share);
        }
    }

    /// Returns this broker's share of a cluster's rates in messages and bytes.
    pub(super) fn share_of(&self, owner: &RateOwner, resources: [LimitedResource; 2], rates: Rates) -> Rates {
        let share = |resource, rate: Option<Rate>| {
            let share = self.share(self.rates.get(&(owner.clone(), resource)));
            rate.map(|rate| Rate::fractional(rate.amount() as f64 * share))
        };
        Rates { messages: share(resources[0], rates.messages), bytes: share(resources[1], rates.bytes) }
    }

    fn share(&self, rate: Option<&LocalRate>) -> f64 {
        let when_idle = (IDLE_BROKERS / self.brokers.max(1) as f64).clamp(MIN_IDLE_SHARE, 1.0);
        rate.and_then(|rate| rate.share).unwrap_or(when_idle)
    }
}

impl Measuring<'_> {
    /// `rates` are those of the cluster, per second.
    pub(super) fn add(&mut self, owner: &RateOwner, resources: [LimitedResource; 2], rates: Rates, limit: &Limit) {
        let both = resources.into_iter().zip([rates.messages, rates.bytes]).zip(limit.charged(self.local.measured_at));
        for ((resource, rate), charged) in both {
            let Some(rate) = rate else { continue };
            let key = (owner.clone(), resource);
            let earlier = self.earlier.remove(&key);
            let share = self.local.share(earlier.as_ref());
            let earlier = earlier.unwrap_or(LocalRate { charged, ..LocalRate::default() });
            // A large batch counts while its debt is paid. Otherwise the cluster would pay for it a second time.
            let paid =
                charged.total.saturating_sub(earlier.charged.total) as f64 - (charged.debt - earlier.charged.debt);
            let used = paid.max(0.0) / rate.amount() as f64 / self.seconds;
            let wants_more = charged.debt > 0.0 || used >= NEARLY_ALL * share;
            let rounds_left =
                if used > 0.0 || wants_more { IDLE_ROUNDS } else { earlier.rounds_left.saturating_sub(1) };
            if rounds_left > 0 {
                self.demands.push((key.clone(), Demand { used, seconds: self.seconds, wants_more }));
            }
            let share = earlier.share.filter(|_| rounds_left > 0);
            self.local.rates.insert(key, LocalRate { charged, rounds_left, share });
        }
    }

    pub(super) fn finish(self) -> Vec<(RateKey, Demand)> {
        self.demands
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 1000;

    /// Plays one minute, in which each broker's clients offer this many messages a second. Returns what each has passed.
    fn minute(offered: &[u64]) -> Vec<u64> {
        let (owner, resources) = (RateOwner::Tenant("a".to_owned()), LimitedResource::RATES[0]);
        let rates = Rates { messages: Rate::per_second(RATE as i64), bytes: None };
        let mut brokers = Vec::from_iter(offered.iter().map(|_| (Limit::shared(rates, 1), LocalRates::default(), 0)));
        let mut cluster = ClusterRate::new(Duration::ZERO);
        // The clients begin after two seconds, and send ten times a second while their limiter has no debt.
        for step in 0..620 {
            let now = Duration::from_millis(100 * step);
            for (index, (limit, local, passed)) in brokers.iter_mut().enumerate() {
                let mut unsent = if step < 20 { 0 } else { offered[index] / 10 };
                while unsent > 0 && limit.paid_at() <= now {
                    let batch = unsent.min(5);
                    limit.charge(now, 0, batch, 0);
                    (unsent, *passed) = (unsent - batch, *passed + batch);
                }
                if step % 10 == index as u64 % 10 {
                    let mut measuring = local.measure(now);
                    measuring.add(&owner, resources, rates, limit);
                    let demands = measuring.finish();
                    let shares =
                        demands.iter().map(|(key, demand)| (key, cluster.share(&index.to_string(), *demand, now)));
                    local.set_shares(shares, offered.len());
                    limit.set(now, local.share_of(&owner, resources, rates));
                }
            }
        }
        brokers.into_iter().map(|(_, _, passed)| passed).collect()
    }

    #[test]
    fn a_rate_holds_within_15_percent_over_a_minute_on_up_to_100_brokers() {
        let mostly_idle = [[5000].as_slice(), &[0; 99]].concat();
        for offered in [&[5000][..], &[5000; 3], &[5000, 100, 0], &[5000; 100], &[20; 100], &mostly_idle] {
            let passed: u64 = minute(offered).into_iter().sum();
            assert!((51 * RATE..=69 * RATE).contains(&passed), "{passed} with {offered:?}");
        }
    }

    #[test]
    fn a_broker_that_needs_little_gets_all_of_it_and_the_others_share_equally() {
        let [little, one, other] = minute(&[100, 2000, 9000])[..] else { panic!() };
        assert!(little >= 5900 && one.abs_diff(other) < one / 10, "{little} {one} {other}");
    }
}
