//! The methods on queues and exchanges, with the permissions that they need.
//!
//! Whatever can remove messages from a queue, or bring more into it, needs the permission to consume from it.

use std::sync::Arc;

use amq_protocol::protocol::{exchange, queue};
use amq_protocol::types::{FieldTable, ShortString};
use authorization::{Permission, TopicOperation};
use broker::api::{Access, Resource, TopicName};
use network::AuditedChange;
use pulsar_proto::topic_name::encode_form;
use runtime::random;

use super::channels::unexpected_method;
use super::consuming::{REPLY_TO, random_name, reply_topic};
use super::{Connection, Stop};
use crate::codec::short;
use crate::exception::{Code, Exception};
use crate::queue::{Queue, SUBSCRIPTION, patiently, topic_of};
use crate::records::{Binding, ExchangeKind, ExchangeSpec, QueueArguments, QueueSpec};
use crate::routing::{Name, check_match};
use crate::sweeping;

impl Connection {
    pub(super) async fn on_queue_method(
        &mut self,
        number: u16,
        method: queue::AMQPMethod,
    ) -> Result<Option<queue::AMQPMethod>, Stop> {
        use queue::AMQPMethod as Method;
        self.flush().await?;
        let (answer, nowait) = match method {
            Method::Declare(declare) => {
                // Clients repeat their declarations all the time, and an exclusive queue is a part of its connection.
                let is_routine = declare.exclusive || self.vhost().queue(declare.queue.as_str()).is_some();
                let mut audit = self.audit("queue.declare", &Name::Queue(declare.queue.to_string()));
                let declared = self.declare_queue(number, &declare).await;
                if let Ok(answer) = &declared
                    && declare.queue.is_empty()
                {
                    audit.path.push_str(answer.queue.as_str());
                }
                let audit = audit.unless(declare.passive || is_routine && declared.is_ok());
                (Method::DeclareOk(audit.end(declared)?), declare.nowait)
            }
            Method::Bind(queue::Bind { queue: name, exchange, routing_key, nowait, arguments }) => {
                let queue = self.queue_name(number, &name)?;
                let key = if name.is_empty() && routing_key.is_empty() { short(&queue) } else { routing_key };
                self.bind("queue.bind", &Name::Queue(queue), binding(exchange, key, arguments)?).await?;
                (Method::BindOk(queue::BindOk {}), nowait)
            }
            Method::Unbind(queue::Unbind { queue, exchange, routing_key, arguments }) => {
                let binding = binding(exchange, routing_key, arguments)?;
                if let Ok(queue) = self.queue_name(number, &queue) {
                    self.unbind("queue.unbind", &Name::Queue(queue), binding).await?;
                }
                (Method::UnbindOk(queue::UnbindOk {}), false)
            }
            Method::Purge(purge) => {
                let audit = self.audit_queue("queue.purge", number, &purge.queue);
                let message_count = audit.end(self.purge_queue(number, &purge.queue).await)?;
                (Method::PurgeOk(queue::PurgeOk { message_count }), purge.nowait)
            }
            Method::Delete(delete) => {
                let audit = self.audit_queue("queue.delete", number, &delete.queue);
                let message_count = audit.end(self.delete_queue(number, &delete).await)?;
                (Method::DeleteOk(queue::DeleteOk { message_count }), delete.nowait)
            }
            _ => return Err(unexpected_method()),
        };
        Ok((!nowait).then_some(answer))
    }

    pub(super) async fn on_exchange_method(
        &mut self,
        method: exchange::AMQPMethod,
    ) -> Result<Option<exchange::AMQPMethod>, Stop> {
        use exchange::AMQPMethod as Method;
        let (answer, nowait) = match method {
            Method::Declare(declare) => {
                let is_routine = self.vhost().exchange(declare.exchange.as_str()).is_some();
                let audit = self.audit("exchange.declare", &Name::Exchange(declare.exchange.to_string()));
                let declared = self.declare_exchange(&declare).await;
                audit.unless(declare.passive || is_routine && declared.is_ok()).end(declared)?;
                (Method::DeclareOk(exchange::DeclareOk {}), declare.nowait)
            }
            Method::Delete(delete) => {
                let audit = self.audit("exchange.delete", &Name::Exchange(delete.exchange.to_string()));
                audit.end(self.delete_exchange(&delete).await)?;
                (Method::DeleteOk(exchange::DeleteOk {}), delete.nowait)
            }
            Method::Bind(exchange::Bind { destination, source, routing_key, nowait, arguments }) => {
                let binding = binding(source, routing_key, arguments)?;
                self.bind("exchange.bind", &Name::Exchange(destination.into()), binding).await?;
                (Method::BindOk(exchange::BindOk {}), nowait)
            }
            Method::Unbind(exchange::Unbind { destination, source, routing_key, nowait, arguments }) => {
                let binding = binding(source, routing_key, arguments)?;
                self.unbind("exchange.unbind", &Name::Exchange(destination.into()), binding).await?;
                (Method::UnbindOk(exchange::UnbindOk {}), nowait)
            }
            _ => return Err(unexpected_method()),
        };
        Ok((!nowait).then_some(answer))
    }

    fn audit(&self, method: &'static str, name: &Name) -> AuditedChange {
        let path = match name {
            Name::Queue(name) => format!("queues/{}/{name}", self.vhost().namespace),
            Name::Exchange(name) => format!("exchanges/{}/{name}", self.vhost().namespace),
        };
        self.shared.settings.audit.begin(&self.terms.principal.caller, method, path)
    }

    fn audit_queue(&mut self, method: &'static str, number: u16, name: &ShortString) -> AuditedChange {
        let name = self.queue_name(number, name).unwrap_or_default();
        self.audit(method, &Name::Queue(name))
    }

    fn audit_binding(&self, method: &'static str, destination: &Name, binding: &Binding) -> AuditedChange {
        let mut audit = self.audit(method, destination);
        audit.path += &format!("?source={}&key={}", encode_form(&binding.source), encode_form(&binding.key));
        audit
    }

    async fn purge_queue(&mut self, number: u16, name: &ShortString) -> Result<u32, Exception> {
        let queue = self.readable_queue(number, name).await?;
        let broker = self.vhost().broker().clone();
        sweeping::bring_up_to_date(self.vhost(), &queue).await;
        let purged = patiently(|| async {
            let ready = queue.settled_depth(&broker).await?.ready();
            broker.skip_all(&queue.topic, SUBSCRIPTION).await.map(|()| count(ready))
        });
        Ok(self.while_serving(purged).await?)
    }

    async fn declare_queue(&mut self, number: u16, declare: &queue::Declare) -> Result<queue::DeclareOk, Exception> {
        let vhost = self.vhost().clone();
        // Servers of remote calls ask this way whether they can reply.
        if declare.queue.as_str() == REPLY_TO || reply_topic(&vhost.namespace, declare.queue.as_str()).is_some() {
            return Ok(queue::DeclareOk { queue: declare.queue.clone(), message_count: 0, consumer_count: 1 });
        }
        let name = match declare.queue.as_str() {
            "" if !declare.passive => random_name("amq.gen-"),
            _ => self.queue_name(number, &declare.queue)?,
        };
        let topic = topic_of(&vhost.namespace, &name)?;
        self.may_use(&topic).await?;
        let queue = if declare.passive {
            self.existing_queue(&name).await?
        } else {
            self.ensure_queue(&name, topic, declare).await?
        };
        vhost.touch(&queue).await?;
        sweeping::bring_up_to_date(&vhost, &queue).await;
        let depth = match unless_missing(queue.depth(vhost.broker()).await.map_err(Exception::from))? {
            Some(depth) => depth,
            None if declare.passive || queue.is_deleted() => return Err(vhost.not_found(&Name::Queue(name))),
            // An operator has deleted the topic or the subscription.
            None => {
                vhost.create_subscription(&queue.topic).await?;
                queue.depth(vhost.broker()).await?
            }
        };
        let (message_count, consumer_count) = (count(depth.ready()), count(depth.consumers as u64));
        let answer = queue::DeclareOk { queue: short(&name), message_count, consumer_count };
        self.channel(number).last_queue = name;
        Ok(answer)
    }

    /// Returns the queue that a declaration describes, and creates it if necessary.
    async fn ensure_queue(
        &mut self,
        name: &str,
        topic: TopicName,
        declare: &queue::Declare,
    ) -> Result<Arc<Queue>, Exception> {
        let wanted = QueueSpec {
            id: random::value(),
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            exclusive: declare.exclusive.then(|| self.holder.clone()),
            created_topic: false,
            joined_subscription: false,
            role: self.terms.principal.roles().map(str::to_owned),
            arguments: QueueArguments::parse(&declare.arguments)?,
            before_policy: None,
        };
        let queue = match unless_missing(self.existing_queue(name).await)? {
            Some(queue) => queue,
            None => {
                check_not_reserved("queue", declare.queue.as_str())?;
                self.may_create(topic, &wanted).await?;
                Box::pin(self.vhost().declare_queue(name, &wanted)).await?
            }
        };
        if queue.spec.exclusive != wanted.exclusive {
            return Err(self.locked(name));
        }
        if queue.spec.id == wanted.id && wanted.exclusive.is_some() {
            self.exclusive_queues.push(queue.clone());
        }
        if queue.spec.id == wanted.id {
            self.vhost().announce(&Name::Queue(name.to_owned())).await?;
        }
        self.check_equivalent(queue.spec.difference(&wanted), &Name::Queue(name.to_owned()))?;
        Ok(queue)
    }

    async fn may_create(&self, topic: TopicName, spec: &QueueSpec) -> Result<(), Exception> {
        let (vhost, arguments) = (self.vhost(), &spec.arguments);
        // A role that can only produce may declare a queue that loses nothing, or a temporary one on a new topic.
        if arguments.needs_sweeping() || spec.is_temporary() && vhost.broker().topic_exists(&topic).await? {
            self.may_read(topic).await?;
        }
        // Bindings change, so each dead letter is checked again. This tells the client early what is known now.
        let Some(exchange) = &arguments.dead_letter_exchange else { return Ok(()) };
        let key = arguments.dead_letter_routing_key.as_deref();
        if exchange.is_empty() {
            let Some(key) = key else { return Ok(()) };
            return self.may_write(topic_of(&vhost.namespace, key)?).await;
        }
        self.may_write(vhost.topic_of_exchange(exchange)?).await
    }

    async fn delete_queue(&mut self, number: u16, delete: &queue::Delete) -> Result<u32, Exception> {
        let Some(queue) = unless_missing(self.readable_queue(number, &delete.queue).await)? else { return Ok(0) };
        let vhost = self.vhost().clone();
        sweeping::bring_up_to_date(&vhost, &queue).await;
        let depth = match delete.if_unused {
            true => self.while_serving(queue.settled_depth(vhost.broker())).await,
            false => queue.depth(vhost.broker()).await,
        };
        let depth = unless_missing(depth.map_err(Exception::from))?;
        let (ready, consumers) = depth.map_or((0, 0), |depth| (depth.ready(), depth.consumers));
        let what = vhost.describe(&Name::Queue(queue.name.clone()));
        if delete.if_unused && consumers > 0 {
            return Err(Code::PreconditionFailed.because(format!("{what} in use")));
        }
        // Delivered batches hide how many entries are ready.
        if delete.if_empty && (ready > 0 || depth.is_some_and(|depth| depth.unacked > depth.backlog)) {
            return Err(Code::PreconditionFailed.because(format!("{what} not empty")));
        }
        vhost.delete_queue(&queue).await?;
        Ok(count(ready))
    }

    async fn delete_exchange(&self, delete: &exchange::Delete) -> Result<(), Exception> {
        let (name, vhost) = (delete.exchange.as_str(), self.vhost());
        check_not_default(name)?;
        check_not_reserved("exchange", name)?;
        self.may_write(vhost.topic_of_exchange(name)?).await?;
        vhost.catch_up().await?;
        if delete.if_unused && !vhost.destinations(name).is_empty() {
            return Err(Code::PreconditionFailed
                .because(format!("{} in use", vhost.describe(&Name::Exchange(name.to_owned())))));
        }
        vhost.delete_exchange(name).await
    }

    async fn declare_exchange(&self, declare: &exchange::Declare) -> Result<(), Exception> {
        let (name, vhost) = (declare.exchange.as_str(), self.vhost());
        check_not_default(name)?;
        self.may_use(&vhost.topic_of_exchange(name)?).await?;
        if declare.passive {
            return self.existing_exchange(name).await.map(drop);
        }
        let wanted = ExchangeSpec::parse(declare)?;
        let present = match unless_missing(self.existing_exchange(name).await)? {
            Some(present) => Some(present),
            None => {
                check_not_reserved("exchange", name)?;
                // An alternate exchange is a binding in all but name.
                if let Some(alternate) = &wanted.alternate_exchange {
                    self.may_read_exchange(name).await?;
                    self.may_write(vhost.topic_of_exchange(alternate)?).await?;
                }
                vhost.declare_exchange(name, &wanted).await?
            }
        };
        self.check_equivalent(present.and_then(|present| present.difference(&wanted)), &Name::Exchange(name.to_owned()))
    }

    async fn bind(&self, method: &'static str, destination: &Name, binding: Binding) -> Result<(), Exception> {
        let audit = self.audit_binding(method, destination, &binding);
        let is_new = async {
            self.may_change_bindings(destination).await?;
            self.may_read_exchange(&binding.source).await?;
            if self.existing_exchange(&binding.source).await?.kind == ExchangeKind::Headers {
                check_match(&binding.arguments)?;
            }
            self.vhost().bind(destination, &binding).await
        };
        let is_new: Result<bool, Exception> = is_new.await;
        audit.unless(is_new == Ok(false)).end(is_new).map(drop)
    }

    async fn unbind(&self, method: &'static str, destination: &Name, binding: Binding) -> Result<(), Exception> {
        let unbound = async {
            if unless_missing(self.may_change_bindings(destination).await)?.is_none() {
                return Ok(());
            }
            if matches!(destination, Name::Exchange(_)) {
                self.may_read_exchange(&binding.source).await?;
            }
            self.vhost().unbind(destination, &binding).await
        };
        self.audit_binding(method, destination, &binding).end(unbound.await)
    }

    /// Returns a queue from which this client may consume.
    pub(super) async fn readable_queue(&mut self, number: u16, name: &ShortString) -> Result<Arc<Queue>, Exception> {
        let name = self.queue_name(number, name)?;
        self.may_read(topic_of(&self.vhost().namespace, &name)?).await?;
        self.existing_queue(&name).await
    }

    fn queue_name(&mut self, number: u16, name: &ShortString) -> Result<String, Exception> {
        let name = if name.is_empty() { self.channel(number).last_queue.clone() } else { name.to_string() };
        if name.is_empty() { Err(Code::NotFound.because("no previously declared queue")) } else { Ok(name) }
    }

    async fn existing_queue(&self, name: &str) -> Result<Arc<Queue>, Exception> {
        let vhost = self.vhost();
        if vhost.queue(name).is_none() {
            vhost.catch_up().await?;
        }
        let queue = vhost.queue(name).ok_or_else(|| vhost.not_found(&Name::Queue(name.to_owned())))?;
        if queue.spec.exclusive.as_ref().is_some_and(|holder| *holder != self.holder) {
            return Err(self.locked(name));
        }
        Ok(queue)
    }

    pub(super) async fn existing_exchange(&self, name: &str) -> Result<ExchangeSpec, Exception> {
        let vhost = self.vhost();
        if vhost.exchange(name).is_none() {
            vhost.catch_up().await?;
        }
        vhost.exchange(name).ok_or_else(|| vhost.not_found(&Name::Exchange(name.to_owned())))
    }

    async fn may_change_bindings(&self, destination: &Name) -> Result<(), Exception> {
        match destination {
            Name::Queue(name) => {
                self.may_read(topic_of(&self.vhost().namespace, name)?).await?;
                self.existing_queue(name).await.map(drop)
            }
            Name::Exchange(name) => {
                check_not_default(name)?;
                self.may_write(self.vhost().topic_of_exchange(name)?).await
            }
        }
    }

    /// Requires the permission to produce or to consume.
    async fn may_use(&self, topic: &TopicName) -> Result<(), Exception> {
        Ok(self
            .links
            .session()
            .check(Permission::Topic(TopicOperation::Lookup), Resource::Topic(topic), "declare")
            .await?)
    }

    async fn may_write(&self, topic: TopicName) -> Result<(), Exception> {
        Ok(self.links.session().authorize(&Access::produce(topic)).await?)
    }

    async fn may_read(&self, topic: TopicName) -> Result<(), Exception> {
        Ok(self
            .links
            .session()
            .authorize(&Access::Consume { topic, subscription: Some(SUBSCRIPTION.to_owned()) })
            .await?)
    }

    async fn may_read_exchange(&self, name: &str) -> Result<(), Exception> {
        let topic = self.vhost().topic_of_exchange(name)?;
        Ok(self.links.session().authorize(&Access::Consume { topic, subscription: None }).await?)
    }

    fn locked(&self, queue: &str) -> Exception {
        let what = self.vhost().describe(&Name::Queue(queue.to_owned()));
        Code::ResourceLocked.because(format!("cannot obtain exclusive access to locked {what}"))
    }

    fn check_equivalent(&self, difference: Option<&str>, name: &Name) -> Result<(), Exception> {
        let Some(argument) = difference else { return Ok(()) };
        Err(Code::PreconditionFailed
            .because(format!("inequivalent arg '{argument}' for {}", self.vhost().describe(name))))
    }
}

fn binding(source: ShortString, key: ShortString, arguments: FieldTable) -> Result<Binding, Exception> {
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

fn unless_missing<T>(found: Result<T, Exception>) -> Result<Option<T>, Exception> {
    match found {
        Err(error) if error.code == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

fn count(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
