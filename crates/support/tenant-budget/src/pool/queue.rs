//! The order in which the requests of a pool are served.
//!
//! The tenant that would hold least is first, and equal ones take turns. Within a tenant, small requests pass large ones,
//! but not for ever: they are ordered as if all were filled at the same rate from their arrival on.

use std::collections::BTreeMap;
use std::task::Waker;

use super::{Share, Wait};

#[derive(Default)]
pub(super) struct Queue {
    /// None is empty. The one that was served last is last.
    lanes: Vec<Lane>,
    next_id: u64,
}

/// The place of a request among those of its tenant. The lowest is served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    /// See [`Share::acquire_rest`]. If any of these fits, the smallest does.
    Rest { amount: usize, id: u64 },
    /// `due` is the value of [`Lane::filled`] at which the request would be full.
    Whole { due: u64, id: u64 },
}

/// The requests of one tenant.
struct Lane {
    wait: Wait,
    requests: BTreeMap<Place, Waiter>,
    /// What each request would have got if all that was granted had been divided evenly.
    filled: u64,
}

struct Waiter {
    amount: usize,
    waker: Option<Waker>,
}

impl Queue {
    pub(super) fn push(&mut self, share: &Share, amount: usize, is_rest: bool) -> Place {
        let at = self.lane_of(share).unwrap_or_else(|| {
            self.lanes.push(Lane { wait: share.begin_wait(), requests: BTreeMap::new(), filled: 0 });
            self.lanes.len() - 1
        });
        self.next_id += 1;
        let (lane, id) = (&mut self.lanes[at], self.next_id);
        let place = match is_rest {
            true => Place::Rest { amount, id },
            false => Place::Whole { due: lane.filled + amount as u64, id },
        };
        lane.requests.insert(place, Waiter { amount, waker: None });
        place
    }

    /// Returns false if the request has been granted.
    pub(super) fn set_waker(&mut self, share: &Share, place: Place, waker: &Waker) -> bool {
        let waiter = self.lane_of(share).and_then(|at| self.lanes[at].requests.get_mut(&place));
        waiter.map(|waiter| waiter.waker = Some(waker.clone())).is_some()
    }

    /// Returns false if the request has been granted.
    pub(super) fn remove(&mut self, share: &Share, place: Place) -> bool {
        let Some(at) = self.lane_of(share) else { return false };
        let was_waiting = self.lanes[at].requests.remove(&place).is_some();
        if self.lanes[at].requests.is_empty() {
            self.lanes.remove(at);
        }
        was_waiting
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &Share> {
        self.lanes.iter().map(Lane::share)
    }

    /// Charges the requests whose turn it is and that fit, and returns whom to wake.
    pub(super) fn serve(&mut self) -> Vec<Waker> {
        let mut served = Vec::new();
        while let Some(at) = self.charge_next() {
            let mut lane = self.lanes.remove(at);
            let (_, Waiter { amount, waker }) = lane.requests.pop_first().expect("no lane is empty");
            served.extend(waker);
            if !lane.requests.is_empty() {
                lane.filled += amount.div_ceil(lane.requests.len() + 1) as u64;
                self.lanes.push(lane);
            }
        }
        served
    }

    /// Returns the index of the lane whose first request has been charged.
    fn charge_next(&self) -> Option<usize> {
        let rank = |(_, lane): &(usize, &Lane)| lane.share().held() + lane.first().1;
        let (at, lane) = self.lanes.iter().enumerate().min_by_key(rank)?;
        let try_charge = |lane: &Lane| lane.share().try_charge(lane.first().1);
        if try_charge(lane) {
            return Some(at);
        }
        // A tenant whose share is used up keeps no tenant waiting that holds nothing.
        let is_holder = lane.share().held() > 0;
        let may_pass =
            |lane: &Lane| matches!(lane.first().0, Place::Rest { .. }) || is_holder && lane.share().held() == 0;
        self.lanes.iter().position(|lane| may_pass(lane) && try_charge(lane))
    }

    fn lane_of(&self, share: &Share) -> Option<usize> {
        self.lanes.iter().position(|lane| lane.share().is_same(share))
    }
}

impl Lane {
    fn share(&self) -> &Share {
        &self.wait.0
    }

    /// Returns the place and the amount of the first request.
    fn first(&self) -> (Place, usize) {
        let (place, waiter) = self.requests.first_key_value().expect("no lane is empty");
        (*place, waiter.amount)
    }
}
