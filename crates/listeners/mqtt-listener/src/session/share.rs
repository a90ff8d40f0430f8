//! What a session takes from its tenant's shares of `mqttMaxSessions` and of the memory.
//!
//! A client names no tenant when it connects. Its session gets the tenant of the first state that it has: a will, a
//! filter or a QoS 2 message. The header stores that tenant, so a replay charges the same one, whatever has happened to
//! the role's permissions. Only growth is refused.

use std::sync::Arc;

use broker::api::{Account, Charge, NO_TENANT, Purpose};
use parking_lot::Mutex;
use runtime::HashMap;
use tracing::info;

use super::Session;
use crate::listener::Shared;
use crate::names::{Filter, Subscription};
use crate::partition::DeletedNamespaces;
use crate::records::Will;

/// The estimated memory of a session that outlives its connection, of a filter besides its text, and of a flight.
const SESSION_BYTES: usize = 6144;
const FILTER_BYTES: usize = 512;
const FLIGHT_BYTES: usize = 128;

/// The same for a routed session, which has no task while its client is away, and for a filter in the router.
const DORMANT_BYTES: usize = 480;
const ROUTED_FILTER_BYTES: usize = 320;

/// A client may always have this many unreleased QoS 2 messages. More are charged in steps of this size.
const FLIGHT_STEP: usize = 256;

/// A stored session may have a will of this size without room, so that its client can return for its messages.
const SMALL_WILL_BYTES: usize = 1024;

/// The limits of a session's overdue wills together with its new one. They share a record.
const MAX_WILLS: usize = 16;
const MAX_WILLS_BYTES: usize = 256 << 10;

/// The most tenants in [`Accounts`].
const MAX_TENANTS: usize = 1024;

/// Why a session cannot grow.
pub(crate) const NO_ROOM: &str = "the tenant has its share of mqttMaxSessions or of the memory";

pub(crate) struct Share {
    session: Charge,
    bytes: Charge,
    /// The number of unreleased QoS 2 messages that the client may have without a further charge.
    flights: usize,
}

/// The accounts of recent tenants. A copy for each session would add a quarter to a dormant one.
#[derive(Default)]
pub(crate) struct Accounts(Mutex<HashMap<Arc<str>, Arc<TenantAccounts>>>);

struct TenantAccounts {
    tenant: Arc<str>,
    count: Account,
    persistent: Account,
    clean: Account,
}

impl TenantAccounts {
    fn of(shared: &Shared, tenant: &str) -> Arc<TenantAccounts> {
        let mut all = shared.accounts.0.lock();
        if let Some(known) = all.get(tenant) {
            return Arc::clone(known);
        }
        if all.len() >= MAX_TENANTS {
            all.clear();
        }
        let new = Arc::new(TenantAccounts {
            tenant: tenant.into(),
            count: shared.sessions.account(tenant, Purpose::Count),
            persistent: shared.broker.session_memory().account(tenant, Purpose::Stored),
            clean: shared.broker.session_memory().account(tenant, Purpose::Connections),
        });
        all.insert(Arc::clone(&new.tenant), Arc::clone(&new));
        new
    }

    fn memory(&self, is_persistent: bool) -> &Account {
        if is_persistent { &self.persistent } else { &self.clean }
    }
}

impl Share {
    pub(super) fn new(shared: &Shared, tenant: &str, is_persistent: bool, bytes: usize) -> Share {
        let accounts = TenantAccounts::of(shared, tenant);
        let session = accounts.count.force_charge(1);
        Share { session, bytes: accounts.memory(is_persistent).force_charge(bytes), flights: FLIGHT_STEP }
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.bytes.shrink(bytes);
    }

    /// Leaves an empty share behind.
    pub(super) fn take(&mut self) -> Share {
        let (session, bytes) = (self.session.account().empty_charge(), self.bytes.account().empty_charge());
        std::mem::replace(self, Share { session, bytes, flights: FLIGHT_STEP })
    }
}

impl Session {
    pub(crate) fn tenant(&self) -> Option<&Arc<str>> {
        self.header.as_ref()?.tenant.as_ref()
    }

    /// Charges a new filter, and returns false if it does not fit. A session without a tenant gets `tenant`.
    pub(crate) fn charge_filter(&mut self, tenant: &str, new: &Subscription) -> bool {
        // A member of a group keeps its task.
        let task_bytes = if new.filter.group.is_some() { SESSION_BYTES.saturating_sub(self.own_bytes()) } else { 0 };
        let fits = self.join(tenant) && self.share.bytes.try_grow(self.bytes_of(new) + task_bytes).is_ok();
        if !fits {
            let tenant = self.tenant().map_or(tenant, |own| own);
            info!(client_id = &*self.key.client_id, tenant, why = NO_ROOM, "an MQTT filter is refused");
        }
        fits
    }

    /// Returns whether the client may have an unreleased QoS 2 message with this identifier. One that it repeats fits.
    #[inline]
    pub(crate) fn charge_flight(&mut self, id: u16) -> bool {
        if self.exceeds_flights(id) {
            if self.share.bytes.try_grow(FLIGHT_STEP * FLIGHT_BYTES).is_err() {
                return false;
            }
            self.share.flights += FLIGHT_STEP;
        }
        true
    }

    /// Returns whether a QoS 2 message with this identifier needs a further charge.
    pub(crate) fn exceeds_flights(&self, id: u16) -> bool {
        self.flights.unreleased_besides(id) >= self.share.flights
    }

    /// Releases one step of the charge for QoS 2 messages if two steps are unused.
    pub(crate) fn release_flights(&mut self) {
        if self.flights.unreleased_besides(0) + 2 * FLIGHT_STEP <= self.share.flights {
            self.share.bytes.shrink(FLIGHT_STEP * FLIGHT_BYTES);
            self.share.flights -= FLIGHT_STEP;
        }
    }

    /// Gives the session this tenant unless it has one. Returns false if the tenant has no room for it.
    pub(crate) fn join(&mut self, tenant: &str) -> bool {
        if self.tenant().is_none() && self.fits_into(tenant, self.is_persistent(), FILTER_BYTES) {
            self.set_tenant(tenant);
        }
        self.tenant().is_some()
    }

    /// Returns the tenant that the session has with a new will, or `None` if the will does not fit.
    pub(super) fn tenant_with(&mut self, will: &Will, is_persistent: bool) -> Option<Arc<str>> {
        if self.overdue_wills().len() >= MAX_WILLS {
            return None;
        }
        let overdue = self.overdue_bytes();
        if overdue > 0
            && overdue + will.bytes() > MAX_WILLS_BYTES.min(self.shared.broker.config().max_message_bytes / 2)
        {
            return None;
        }
        let Some(tenant) = self.tenant().cloned() else {
            let tenant = self.tenant_of(will);
            return self.fits_into(&tenant, is_persistent, will.bytes()).then_some(tenant);
        };
        let old = self.header.as_ref().and_then(|header| header.will.as_deref()).map_or(0, Will::bytes);
        let is_small = will.bytes().max(overdue) <= SMALL_WILL_BYTES;
        (is_small || will.bytes() <= old + self.share.bytes.account().room()).then_some(tenant)
    }

    fn overdue_bytes(&self) -> usize {
        self.overdue_wills().iter().map(Will::bytes).sum()
    }

    /// Charges a replayed session. An earlier release has stored no tenant, so its sessions get one from their state.
    pub(super) fn charge_replayed(&mut self) {
        let will = self.header.as_ref().and_then(|header| header.will.as_deref());
        let tenant = (self.filters().next().map(|filter| filter.scope.namespace.tenant().into()))
            .or_else(|| will.map(|will| self.tenant_of(will)))
            .or_else(|| self.flights.removals().next().map(|_| NO_TENANT.into()));
        if let Some(header) = self.header.as_mut().filter(|header| header.tenant.is_none()) {
            header.tenant = tenant;
        }
        self.recharge();
    }

    /// Charges what the session has now. While the client is connected, its connection accounts for the rest.
    pub(super) fn recharge(&mut self) {
        let flights = self.flights.removals().count().max(self.flights.unreleased_besides(0));
        let mut bytes = self.subscriptions.values().map(|one| self.bytes_of(&one.subscription)).sum::<usize>()
            + FLIGHT_BYTES * flights;
        if let Some(header) = &self.header {
            let is_away = header.disconnected_ms.is_some();
            bytes += header.will.as_deref().map_or(0, Will::bytes) + self.overdue_bytes();
            bytes += if header.is_persistent && (is_away || header.tenant.is_some()) { self.own_bytes() } else { 0 };
        }
        if let Some(tenant) = self.header.as_mut().and_then(|header| header.tenant.as_mut()) {
            // The sessions share the memory of the name too.
            *tenant = Arc::clone(&TenantAccounts::of(&self.shared, tenant).tenant);
        }
        self.share.session.force_resize(0);
        self.share = Share::new(&self.shared, self.tenant().map_or(NO_TENANT, |one| one), self.is_persistent(), bytes);
        // No message has the identifier 0.
        self.share.flights = FLIGHT_STEP.max(self.flights.unreleased_besides(0));
    }

    /// Lets a session without a tenant end with its connection if half of a limit is in use. It has no state to lose,
    /// and would otherwise take from every tenant's share.
    pub(super) fn end_if_empty_and_crowded(&mut self) {
        if let Some(header) = self.header.as_mut().filter(|header| header.is_persistent && header.tenant.is_none())
            && self.shared.is_crowded()
        {
            header.expiry_s = 0;
        }
    }

    /// Takes a session from its tenant if that has lost a namespace, and has none of the session's filters. A session
    /// that does not fit elsewhere stays, or a tenant could get rid of its charges again and again.
    pub(super) fn leave_deleted(&mut self, deleted: &DeletedNamespaces) {
        if let Some(tenant) = self.tenant().filter(|tenant| deleted.has_any_of(tenant))
            && !self.filters().any(|filter| filter.scope.namespace.tenant() == &**tenant)
            && self.fits_into(NO_TENANT, self.is_persistent(), self.share.bytes.amount())
        {
            self.set_tenant(NO_TENANT);
        }
    }

    /// The text is in the filter, and in the router or else in the session's map and the index of the namespace.
    pub(super) fn bytes_of(&self, Subscription { filter, grants, inherited, readable, .. }: &Subscription) -> usize {
        let (text, levels) = (filter.text().len(), filter.path().split('/').count());
        match self.routes(filter) {
            true => {
                let inherited: usize = inherited.iter().map(|one| size_of_val(one) + one.path.len()).sum();
                ROUTED_FILTER_BYTES
                    + inherited
                    + readable.bytes()
                    + 2 * text
                    + grants.topics().map_or(0, size_of_val)
                    + 32 * levels.saturating_sub(4)
            }
            false => FILTER_BYTES + 3 * text,
        }
    }

    /// A session has its task while a will waits for its delay, or is overdue.
    fn own_bytes(&self) -> usize {
        let will = self.header.as_ref().and_then(|header| header.will.as_ref());
        let names = self.key.client_id.len() + self.key.role.as_deref().map_or(0, str::len);
        if self.can_be_dormant() && will.is_none_or(|will| will.delay_s == 0) && !self.has_overdue_wills() {
            DORMANT_BYTES + names
        } else {
            SESSION_BYTES
        }
    }

    fn set_tenant(&mut self, tenant: &str) {
        if let Some(header) = &mut self.header {
            header.tenant = Some(tenant.into());
            self.record_header();
        }
    }

    /// Whether a tenant has room for this session, which is not its own yet, and for `bytes` more.
    fn fits_into(&mut self, tenant: &str, is_persistent: bool, bytes: usize) -> bool {
        // The session must not count against itself.
        self.share.session.force_resize(0);
        let accounts = TenantAccounts::of(&self.shared, tenant);
        let has_place = accounts.count.room() > 0;
        self.share.session.force_resize(1);
        has_place && accounts.memory(is_persistent).room() >= SESSION_BYTES + bytes
    }

    fn tenant_of(&self, will: &Will) -> Arc<str> {
        let target = self.shared.settings.scope.split(&will.publish.topic);
        target.as_ref().map_or(NO_TENANT, |(scope, _)| scope.namespace.tenant()).into()
    }

    pub(super) fn filters(&self) -> impl Iterator<Item = &Filter> {
        self.subscriptions.values().map(|registered| &registered.subscription.filter)
    }
}
