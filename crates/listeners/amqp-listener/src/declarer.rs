//! Declarations, bindings and deletions with the permissions that they need, for connections and the management API.
//!
//! Whatever can remove messages from a queue, or bring more into it, needs the permission to consume from it.

use std::sync::Arc;

use amq_protocol::protocol::{exchange, queue};
use amq_protocol::types::{FieldTable, ShortString};
use authorization::{Caller, Permission, TopicOperation};
use broker::api::{Access, Feature, Grant, Resource, Session, TopicName};
use runtime::random;

use crate::admission::{host_of, role_of, roles_of};
use crate::codec::{short, text_value};
use crate::exception::{Code, Exception};
use crate::permissions::Names;
use crate::queue::{Queue, SUBSCRIPTION, patiently, topic_of};
use crate::records::{Binding, ExchangeSpec, Holder, QueueArguments, QueueSpec};
use crate::routing::{Name, check_binding};
use crate::ttl_history::TtlHistory;
use crate::vhost::VirtualHost;
use crate::{inspection, sweeping, unparsed};

/// One client in one virtual host.
pub(crate) struct Declarer<'a> {
    pub(crate) vhost: &'a Arc<VirtualHost>,
    pub(crate) session: &'a Session,
    /// `None` if the client has no connection, and so no exclusive queues.
    pub(crate) holder: Option<&'a Holder>,
}

impl Declarer<'_> {
    /// Returns the queue that a declaration describes, and whether it is new. The caller must then announce it.
    pub(crate) async fn ensure_queue(
        &self,
        name: &str,
        declare: &queue::Declare,
    ) -> Result<(Arc<Queue>, bool), Exception> {
        let topic = topic_of(&self.vhost.namespace, name)?;
        self.may_use(&topic).await?;
        self.may_configure(&Name::Queue(name.to_owned())).await?;
        let present = unless_missing(self.renewed_queue(name).await)?;
        let mut wanted = QueueSpec {
            id: random::value(),
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            exclusive: self.holder.filter(|_| declare.exclusive).cloned(),
            created_topic: false,
            joined_subscription: false,
            role: roles_of(self.session.caller()).map(str::to_owned),
            host: host_of(self.session.caller()),
            arguments: self.arguments_of(declare, present.as_deref())?,
            earlier_ttls: TtlHistory::default(),
            before_policy: None,
            unparsed: None,
            // Only the management API declares without a connection.
            implied_type: self.holder.is_none() && !declare.arguments.contains_key("x-queue-type"),
        };
        let queue = match present {
            Some(queue) => queue,
            None => {
                check_not_reserved("queue", declare.queue.as_str())?;
                wanted.check_type()?;
                // A queue that exists may be declared with any of these, or its application could not start again.
                let version = self.vhost.broker().cluster_version();
                let rest = unparsed::rest_of(&declare.arguments, &wanted.arguments.shown());
                wanted.unparsed = unparsed::storable(rest, version)?;
                if version.allows(Feature::AmqpRefusedArguments) {
                    unparsed::check_queue(&wanted)?;
                }
                self.may_create(name, topic, &wanted).await?;
                Box::pin(self.vhost.declare_queue(name, &wanted)).await?
            }
        };
        if queue.spec.exclusive != wanted.exclusive {
            return Err(self.locked(name));
        }
        self.check_equivalent(queue.current().difference(&wanted), &Name::Queue(name.to_owned()))?;
        let is_new = queue.spec.id == wanted.id;
        Ok((queue, is_new))
    }

    /// The default type of the virtual host does not apply to a classic queue from before it.
    fn arguments_of(&self, declare: &queue::Declare, present: Option<&Queue>) -> Result<QueueArguments, Exception> {
        let default = self.vhost.policies().settings.default_queue_type;
        let is_classic = present.is_some_and(|queue| queue.spec.arguments.type_name() == "classic");
        let implied = default.implied(declare.durable, declare.auto_delete || declare.exclusive);
        let mut arguments = declare.arguments.clone();
        if let Some(kind) = implied.filter(|_| !is_classic && !arguments.contains_key("x-queue-type")) {
            arguments.insert(short("x-queue-type"), text_value(kind));
        }
        QueueArguments::parse(&arguments)
    }

    async fn may_create(&self, name: &str, topic: TopicName, spec: &QueueSpec) -> Result<(), Exception> {
        let (vhost, arguments) = (self.vhost, &spec.arguments);
        // A role that can only produce may declare a queue that loses nothing, or on a new topic one that is temporary
        // or has limits by a policy.
        let is_limited =
            vhost.policies().of_queue(name, spec).is_some_and(|applied| applied.spec.arguments.needs_sweeping());
        if arguments.needs_sweeping()
            || (spec.is_temporary() || is_limited) && vhost.broker().topic_exists(&topic).await?
        {
            self.may_read(topic).await?;
        }
        // Bindings change, so each dead letter is checked again. This tells the client early what is known now.
        let Some(exchange) = &arguments.dead_letter_exchange else { return Ok(()) };
        let key = arguments.dead_letter_routing_key.as_deref();
        if exchange.is_empty() {
            let Some(key) = key else { return Ok(()) };
            return self.may_write(topic_of(&vhost.namespace, key)?).await;
        }
        self.may_write_exchange(exchange).await
    }

    /// Requires that the permission `configure` matches a name, if the management API has given the role one.
    pub(crate) async fn may_configure(&self, name: &Name) -> Result<(), Exception> {
        let broker = self.vhost.broker();
        let caller = self.session.caller();
        let Some(role) = role_of(caller).filter(|_| broker.is_authorization_enabled()) else { return Ok(()) };
        let Some(given) = broker.roles().amqp_permissions(role, &self.vhost.namespace).await? else { return Ok(()) };
        if Names::parse(&given.configure).is_ok_and(|names| names.contains(name.parts().1)) {
            return Ok(());
        }
        let tenant = Resource::Tenant(self.vhost.namespace.tenant());
        let attempt = format!("configure {}", self.vhost.describe(name));
        Ok(self.session.check(Permission::TenantAdmin, tenant, &attempt).await?)
    }

    pub(crate) async fn delete_exchange(&self, delete: &exchange::Delete) -> Result<(), Exception> {
        let (name, vhost) = (delete.exchange.as_str(), self.vhost);
        check_not_default(name)?;
        check_not_reserved("exchange", name)?;
        // An ACL on the exchange does not let its publishers remove the bindings of others.
        self.may_write(vhost.topic_of_exchange(name)?).await?;
        self.may_configure(&Name::Exchange(name.to_owned())).await?;
        let exchange = vhost.find_exchange(name).await?;
        vhost.catch_up().await?;
        if delete.if_unused && vhost.has_bindings_from(name) {
            return Err(Code::PreconditionFailed
                .because(format!("{} in use", vhost.describe(&Name::Exchange(name.to_owned())))));
        }
        vhost.delete_exchange(exchange).await
    }

    pub(crate) async fn declare_exchange(&self, declare: &exchange::Declare) -> Result<(), Exception> {
        let (name, vhost) = (declare.exchange.as_str(), self.vhost);
        check_not_default(name)?;
        let session = &self.session.through(Some(name));
        Declarer { session, vhost, holder: None }.may_use(&vhost.topic_of_exchange(name)?).await?;
        if declare.passive {
            return self.existing_exchange(name).await.map(drop);
        }
        self.may_configure(&Name::Exchange(name.to_owned())).await?;
        let mut wanted = ExchangeSpec::parse(declare)?;
        let present = match unless_missing(self.existing_exchange(name).await)? {
            Some(present) => Some(present),
            None => {
                check_not_reserved("exchange", name)?;
                wanted.unparsed = unparsed::storable(wanted.unparsed, vhost.broker().cluster_version())?;
                // An alternate exchange is a binding in all but name.
                if let Some(alternate) = &wanted.alternate_exchange {
                    self.may_read_exchange(name).await?;
                    self.may_write_exchange(alternate).await?;
                }
                vhost.declare_exchange(name, &wanted).await?
            }
        };
        self.check_equivalent(present.and_then(|present| present.difference(&wanted)), &Name::Exchange(name.to_owned()))
    }

    /// Returns whether the binding is new.
    pub(crate) async fn bind(&self, destination: &Name, binding: &Binding) -> Result<bool, Exception> {
        self.may_change_bindings(destination).await?;
        self.may_read_exchange(&binding.source).await?;
        check_binding(self.existing_exchange(&binding.source).await?.kind, binding)?;
        self.vhost.bind(destination, binding).await
    }

    pub(crate) async fn unbind(&self, destination: &Name, binding: &Binding) -> Result<(), Exception> {
        if unless_missing(self.may_change_bindings(destination).await)?.is_none() {
            return Ok(());
        }
        if matches!(destination, Name::Exchange(_)) {
            self.may_read_exchange(&binding.source).await?;
        }
        self.vhost.unbind(destination, binding).await
    }

    /// Returns the permission to publish to an exchange other than the default one.
    pub(crate) async fn open_exchange(&self, name: &str) -> Result<Grant, Exception> {
        let grant =
            self.session.through(Some(name)).grant(Access::produce(self.vhost.topic_of_exchange(name)?)).await?;
        if self.existing_exchange(name).await?.internal {
            let what = self.vhost.describe(&Name::Exchange(name.to_owned()));
            return Err(Code::AccessRefused.because(format!("cannot publish to internal {what}")));
        }
        Ok(grant)
    }

    /// Returns a queue from which the client may consume.
    pub(crate) async fn readable_queue(&self, name: &str) -> Result<Arc<Queue>, Exception> {
        self.may_read(topic_of(&self.vhost.namespace, name)?).await?;
        self.existing_queue(name).await
    }

    pub(crate) async fn existing_queue(&self, name: &str) -> Result<Arc<Queue>, Exception> {
        let vhost = self.vhost;
        if vhost.queue(name).is_none() {
            vhost.catch_up().await?;
        }
        let queue = vhost.queue(name).ok_or_else(|| vhost.not_found(&Name::Queue(name.to_owned())))?;
        if queue.spec.exclusive.as_ref().is_some_and(|holder| Some(holder) != self.holder) {
            return Err(self.locked(name));
        }
        Ok(queue)
    }

    /// Like [`Self::existing_queue`], and restarts the time after which the queue expires.
    pub(crate) async fn renewed_queue(&self, name: &str) -> Result<Arc<Queue>, Exception> {
        let queue = self.existing_queue(name).await?;
        self.vhost.touch(&queue).await?;
        if queue.is_deleted() { Box::pin(self.existing_queue(name)).await } else { Ok(queue) }
    }

    async fn existing_exchange(&self, name: &str) -> Result<ExchangeSpec, Exception> {
        let vhost = self.vhost;
        if vhost.exchange(name).is_none() {
            vhost.catch_up().await?;
        }
        vhost.exchange(name).ok_or_else(|| vhost.not_found(&Name::Exchange(name.to_owned())))
    }

    async fn may_change_bindings(&self, destination: &Name) -> Result<(), Exception> {
        match destination {
            Name::Queue(name) => self.readable_queue(name).await.map(drop),
            Name::Exchange(name) => {
                check_not_default(name)?;
                self.may_write_exchange(name).await
            }
        }
    }

    /// Requires the permission to produce or to consume.
    pub(crate) async fn may_use(&self, topic: &TopicName) -> Result<(), Exception> {
        Ok(self.session.check(Permission::Topic(TopicOperation::Lookup), Resource::Topic(topic), "declare").await?)
    }

    async fn may_write(&self, topic: TopicName) -> Result<(), Exception> {
        Ok(self.session.authorize(&Access::produce(topic)).await?)
    }

    async fn may_read(&self, topic: TopicName) -> Result<(), Exception> {
        Ok(self.session.authorize(&Access::Consume { topic, subscription: Some(SUBSCRIPTION.to_owned()) }).await?)
    }

    async fn may_write_exchange(&self, name: &str) -> Result<(), Exception> {
        let topic = self.vhost.topic_of_exchange(name)?;
        Ok(self.session.through(Some(name)).authorize(&Access::produce(topic)).await?)
    }

    async fn may_read_exchange(&self, name: &str) -> Result<(), Exception> {
        let topic = self.vhost.topic_of_exchange(name)?;
        Ok(self.session.through(Some(name)).authorize(&Access::Consume { topic, subscription: None }).await?)
    }

    fn locked(&self, queue: &str) -> Exception {
        let what = self.vhost.describe(&Name::Queue(queue.to_owned()));
        Code::ResourceLocked.because(format!("cannot obtain exclusive access to locked {what}"))
    }

    fn check_equivalent(&self, difference: Option<&str>, name: &Name) -> Result<(), Exception> {
        let Some(argument) = difference else { return Ok(()) };
        Err(Code::PreconditionFailed
            .because(format!("inequivalent arg '{argument}' for {}", self.vhost.describe(name))))
    }
}

/// Purges a [readable](Declarer::readable_queue) queue, and returns the number of its messages.
///
/// Messages that have expired or overflowed have left the queue, as far as a client can tell. So nothing is purged until
/// their dead letters are stored.
pub(crate) async fn purge(vhost: &Arc<VirtualHost>, caller: &Caller, queue: &Queue) -> Result<u64, Exception> {
    if queue.is_stream() {
        return Err(Code::NotImplemented.because("a stream cannot be purged"));
    }
    let subscription = vhost.find_subscription(queue).await?;
    let has_dead_letters = queue.current().arguments.dead_letter_exchange.is_some();
    if has_dead_letters && vhost.broker().cluster_version().allows(Feature::AmqpPurgeKeepsDeadLetters) {
        inspection::sweep_at_owner(vhost, caller, queue).await.map_err(|error| match Exception::from(error) {
            missing if missing.code == Code::NotFound => missing,
            Exception { text, .. } => Code::PreconditionFailed.because(format!(
                "nothing was purged, because overdue messages wait for their dead letters to be stored \
                 (deleting the queue drops them): {text}"
            )),
        })?;
    } else {
        sweeping::bring_up_to_date(vhost, queue).await;
    }
    let purged = patiently(|| async {
        let depth = queue.settled_depth(vhost.broker()).await?;
        vhost.broker().skip_all(&subscription).await.map(|()| depth.ready() + depth.delayed)
    });
    Ok(purged.await?)
}

/// Checks the conditions of a deletion, and returns the number of messages that it would remove.
pub(crate) async fn check_conditions(
    vhost: &Arc<VirtualHost>,
    queue: &Queue,
    delete: &queue::Delete,
) -> Result<u64, Exception> {
    vhost.until_no_former_owner(queue).await?;
    sweeping::bring_up_to_date(vhost, queue).await;
    let depth = match delete.if_unused {
        true => queue.settled_depth(vhost.broker()).await,
        false => queue.depth(vhost.broker()).await,
    };
    let depth = unless_missing(depth.map_err(Exception::from))?;
    let (waiting, consumers) = depth.map_or((0, 0), |depth| (depth.ready() + depth.delayed, depth.consumers));
    let what = vhost.describe(&Name::Queue(queue.name.clone()));
    if delete.if_unused && consumers > 0 {
        return Err(Code::PreconditionFailed.because(format!("{what} in use")));
    }
    // Delivered batches hide how many entries are ready.
    if delete.if_empty && (waiting > 0 || depth.is_some_and(|depth| depth.unacked > depth.backlog)) {
        return Err(Code::PreconditionFailed.because(format!("{what} not empty")));
    }
    Ok(waiting)
}

pub(crate) fn binding(source: ShortString, key: ShortString, arguments: FieldTable) -> Result<Binding, Exception> {
    check_not_default(source.as_str())?;
    Ok(Binding { source: source.into(), key: key.into(), arguments })
}

fn check_not_default(exchange: &str) -> Result<(), Exception> {
    if exchange.is_empty() {
        return Err(Code::AccessRefused.because("operation not permitted on the default exchange"));
    }
    Ok(())
}

fn check_not_reserved(kind: &str, name: &str) -> Result<(), Exception> {
    if name.starts_with("amq.") {
        return Err(Code::AccessRefused.because(format!("{kind} name '{name}' contains reserved prefix 'amq.*'")));
    }
    Ok(())
}

pub(crate) fn unless_missing<T>(found: Result<T, Exception>) -> Result<Option<T>, Exception> {
    match found {
        Err(error) if error.code == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}
