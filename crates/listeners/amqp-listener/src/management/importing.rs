//! Applies a definitions file. It is checked as a whole first. It replaces policies, the arguments of queues, and those of
//! exchanges that have no effect. It removes nothing, so an import that has been interrupted can be repeated.

use std::collections::BTreeSet;

use authorization::{Permission, TenantOperation};
use broker::api::{Feature, NO_TENANT, NamespaceName, Purpose, Resource};
use bytes::Bytes;
use runtime::random;
use serde::Serialize;
use serde_json::json;
use tracing::info;

use super::{Call, VALUE_BYTES, bad_request, off_shard};
use crate::admission::{NAMING_RULE, host_of, roles_of};
use crate::definitions::{Declarations, Definitions};
use crate::exception::{Code, Exception};
use crate::policies::{HostSettings, Level};
use crate::queue::{Queue, topic_of};
use crate::records::{ExchangeSpec, QueueSpec};
use crate::routing::{Name, check_binding};
use crate::unparsed;
use crate::vhost::VirtualHost;

/// A line is logged after every so many queues.
const PROGRESS_INTERVAL: usize = 500;

/// The answer: how many objects have been created, and what has been left out.
#[derive(Default, Serialize)]
struct Report {
    vhosts: usize,
    exchanges: usize,
    queues: usize,
    bindings: usize,
    warnings: Vec<String>,
}

impl Call {
    /// With `target`, everything goes into that virtual host.
    pub(super) async fn import(&self, target: Option<&str>, file: Bytes) -> Result<String, Exception> {
        // Without a target, the names of the file are those of the default tenant.
        self.administered(target.unwrap_or("/")).await?;
        let memory = self.shared.gateway.broker().memory().account(NO_TENANT, Purpose::Requests);
        let target = target.map(str::to_owned);
        let (_charge, Definitions { mut vhosts, mut warnings, needed }) = off_shard(move || {
            let charge = memory.try_charge(file.len() + VALUE_BYTES * lenient_json::count_values(&file));
            let charge = charge.map_err(|why| Code::InternalError.because(format!("split the file: {why}")))?;
            Ok((charge, Definitions::parse(&file, target.as_deref())?))
        })
        .await?;
        needed.map_or(Ok(()), |needed| self.require(needed.feature, needed.attempt))?;
        if vhosts.values().any(|file| !file.operator_policies.is_empty())
            && let Err(why) = self.may_change(Level::Operator).await
        {
            warnings.push(format!("operator policies are not imported: {}", why.text));
            vhosts.values_mut().for_each(|file| file.operator_policies.clear());
        }
        let (mut checked, mut taken) = (Vec::new(), BTreeSet::new());
        for (name, declarations) in &vhosts {
            let namespace = self.administered(name).await?;
            if !taken.insert(namespace.clone()) {
                return Err(bad_request(format!(
                    "vhost '{name}' and another one would both be {namespace}: rename one"
                )));
            }
            self.check_name(name, &namespace)?;
            warnings.extend(self.check(&namespace, declarations).await?);
            checked.push((name, namespace, declarations));
        }
        let mut report = Report { warnings, ..Report::default() };
        for (name, namespace, declarations) in checked {
            let applied = self.apply(name, &namespace, declarations, &mut report).await;
            applied.map_err(|Exception { code, text }| {
                code.because(format!("the import has stopped in {namespace}, and can be repeated: {text}"))
            })?;
        }
        Ok(json!(report).to_string())
    }

    /// Returns the namespace of a virtual host whose tenant the caller administers.
    pub(super) async fn administered(&self, vhost: &str) -> Result<NamespaceName, Exception> {
        let why = || format!("vhost '{vhost}' cannot be a namespace: {NAMING_RULE}");
        let namespace = self.shared.namespace_for(&self.caller, vhost).ok_or_else(|| bad_request(why()))?;
        let (broker, tenant) = (self.shared.gateway.broker(), namespace.tenant());
        let permission = Permission::Tenant(TenantOperation::CreateNamespace);
        self.session.check(permission, Resource::Tenant(tenant), "import or export definitions").await?;
        if broker.tenant(tenant).await?.is_none() {
            return Err(bad_request(format!("vhost '{vhost}' needs the tenant {tenant}: create it first")));
        }
        Ok(namespace)
    }

    /// Returns warnings.
    async fn check(&self, namespace: &NamespaceName, file: &Declarations) -> Result<Vec<String>, Exception> {
        file.queues
            .keys()
            .try_for_each(|name| topic_of(namespace, name).map(drop))
            .map_err(|why| bad_request(why.text))?;
        let present = match self.shared.gateway.broker().namespace(namespace).await? {
            Some(_) => Some(self.shared.vhost(namespace.clone()).await?),
            None => None,
        };
        let kind_of = |name: &str| {
            let known = present.as_ref().and_then(|vhost| vhost.exchange(name));
            known.as_ref().or(file.exchanges.get(name)).or(ExchangeSpec::built_in(name)).map(|spec| spec.kind)
        };
        let has_queue =
            |name: &str| file.queues.contains_key(name) || present.iter().any(|it| it.queue(name).is_some());
        let missing =
            |name: &str| bad_request(format!("a binding in {namespace} names '{name}', which is not defined"));
        for (destination, binding) in &file.bindings {
            match (kind_of(&binding.source), destination) {
                (None, _) => return Err(missing(&binding.source)),
                (_, Name::Queue(name)) if !has_queue(name) => return Err(missing(name)),
                (_, Name::Exchange(name)) if kind_of(name).is_none() => return Err(missing(name)),
                (Some(kind), _) => check_binding(kind, binding)?,
            }
        }
        self.check_unparsed(namespace, present.as_deref(), file)
    }

    /// Refuses a new queue or policy with an argument or key whose neglect could lose messages, and returns warnings.
    ///
    /// What exists is not refused, because a file that an earlier release has imported must still be repeatable.
    fn check_unparsed(
        &self,
        namespace: &NamespaceName,
        present: Option<&VirtualHost>,
        file: &Declarations,
    ) -> Result<Vec<String>, Exception> {
        let may_refuse = self.session.broker().cluster_version().allows(Feature::AmqpRefusedArguments);
        let mut warnings = Vec::new();
        for (name, wanted) in &file.queues {
            let Err(why) = unparsed::check_queue(wanted) else { continue };
            let problem = format!("queue '{name}' in {namespace}: {}", why.text);
            if may_refuse && present.is_none_or(|vhost| vhost.queue(name).is_none()) {
                return Err(bad_request(format!("nothing was imported: {problem}")));
            }
            warnings.push(problem);
        }
        let stored = present.map(VirtualHost::policies).unwrap_or_default();
        for (name, wanted) in &file.policies {
            let Err(why) = unparsed::check_policy(&wanted.definition) else { continue };
            let old = stored.settings.policies(Level::Tenant).get(name);
            // Otherwise the warning about its keys without an effect is enough.
            if may_refuse && old.is_none_or(|old| unparsed::check_policy(&old.definition).is_ok()) {
                return Err(bad_request(format!("nothing was imported: policy '{name}' in {namespace}: {}", why.text)));
            }
        }
        Ok(warnings)
    }

    async fn apply(
        &self,
        host_name: &str,
        namespace: &NamespaceName,
        file: &Declarations,
        report: &mut Report,
    ) -> Result<(), Exception> {
        report.vhosts += usize::from(self.create_namespace(namespace).await?);
        let vhost = self.shared.vhost(namespace.clone()).await?;
        let kept =
            |name: Name, what: &str| format!("{} exists with another {what}, and is unchanged", vhost.describe(&name));
        for (name, wanted) in &file.exchanges {
            report.exchanges += usize::from(vhost.exchange(name).is_none());
            let present = vhost.declare_exchange(name, wanted).await?;
            if present.as_ref().is_some_and(|present| present.unparsed != wanted.unparsed) {
                vhost.change_unparsed(name, wanted).await?;
            }
            let difference = present.and_then(|present| present.difference(wanted));
            report.warnings.extend(difference.map(|what| kept(Name::Exchange(name.clone()), what)));
        }
        let mut queues = Vec::new();
        let (role, host) = (roles_of(&self.caller).map(str::to_owned), host_of(&self.caller));
        for (done, (name, wanted)) in file.queues.iter().enumerate() {
            if done.is_multiple_of(PROGRESS_INTERVAL) {
                info!(%namespace, done, queues = file.queues.len(), "importing AMQP definitions");
            }
            let wanted = QueueSpec { id: random::value(), role: role.clone(), host, ..wanted.clone() };
            let queue = vhost.declare_queue(name, &wanted).await?;
            vhost.announce(&Name::Queue(name.clone())).await?;
            report.queues += usize::from(queue.spec.id == wanted.id);
            queues.push((queue, wanted));
        }
        for (destination, binding) in &file.bindings {
            report.bindings += usize::from(vhost.bind(destination, binding).await?);
        }
        // A new limit acts at once, so it comes after the route of its dead letters, and after their exchange is named.
        let change_arguments = async |have_own_exchange: bool| {
            for (queue, wanted) in &queues {
                if wanted.arguments.dead_letter_exchange.is_some() == have_own_exchange && must_change(queue, wanted) {
                    vhost.change_arguments(queue, wanted).await?;
                    vhost.announce(&Name::Queue(queue.name.clone())).await?;
                }
            }
            Ok::<_, Exception>(())
        };
        change_arguments(true).await?;
        let change = |settings: &mut HostSettings, date_ms: Option<u64>| {
            file.settings.apply(settings);
            self.store_name(host_name, namespace, settings, date_ms);
            for (level, policies) in [(Level::Tenant, &file.policies), (Level::Operator, &file.operator_policies)] {
                for (name, policy) in policies {
                    settings.set_policy(level, name, &self.signed(policy.clone()), date_ms);
                }
            }
        };
        vhost.change_settings(change).await?;
        change_arguments(false).await?;
        for (queue, wanted) in &queues {
            let difference = queue.current().difference(wanted);
            report.warnings.extend(difference.map(|what| kept(Name::Queue(queue.name.clone()), what)));
        }
        Ok(())
    }
}

/// A queue keeps the arguments that an earlier release has made of a policy.
fn must_change(queue: &Queue, wanted: &QueueSpec) -> bool {
    let present = queue.stored();
    let differs = present.difference(wanted).is_some()
        || present.declared_arguments().consumer_timeout_ms != wanted.arguments.consumer_timeout_ms
        || present.unparsed != wanted.unparsed;
    differs && present.is_of_kind(wanted) && present.before_policy.is_none()
}
