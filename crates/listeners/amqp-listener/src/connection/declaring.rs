//! The methods on queues and exchanges, and their audit records.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use amq_protocol::protocol::{AMQPClass, exchange, queue};
use amq_protocol::types::ShortString;
use broker::api::Session;
use gateway::now_ms;
use network::{AuditLog, AuditedChange};
use pulsar_proto::topic_name::encode_form;

use super::channels::unexpected_method;
use super::consuming::{REPLY_TO, random_name, reply_topic};
use crate::codec::short;
use crate::declarer::{self, Declarer, binding, unless_missing};
use crate::exception::{Code, Exception};
use crate::queue::{Depth, Queue, topic_of};
use crate::records::{Binding, Holder};
use crate::routing::Name;
use crate::sweeping;
use crate::vhost::VirtualHost;

/// What one method needs of its connection and its channel. It owns that, so that it can continue as a task.
pub(super) struct Declaring {
    pub(super) vhost: Arc<VirtualHost>,
    pub(super) session: Session,
    pub(super) holder: Holder,
    pub(super) audit: AuditLog,
    /// The queue that an empty name stands for.
    pub(super) last_queue: String,
    /// The exclusive queue that the method has created.
    pub(super) exclusive_queue: Option<Arc<Queue>>,
}

/// The outcome of a method. One that has failed may still have created an exclusive queue.
pub(super) struct Declared {
    /// `None` if the client has asked for no answer.
    pub(super) answer: Result<Option<AMQPClass>, Exception>,
    pub(super) last_queue: String,
    pub(super) exclusive_queue: Option<Arc<Queue>>,
}

impl Declaring {
    pub(super) async fn run(mut self, method: AMQPClass) -> Declared {
        let answer = match method {
            AMQPClass::Queue(method) => self.on_queue_method(method).await.map(|answer| answer.map(AMQPClass::Queue)),
            AMQPClass::Exchange(method) => {
                self.on_exchange_method(method).await.map(|answer| answer.map(AMQPClass::Exchange))
            }
            _ => Err(unexpected_method()),
        };
        Declared { answer, last_queue: self.last_queue, exclusive_queue: self.exclusive_queue }
    }

    async fn on_queue_method(&mut self, method: queue::AMQPMethod) -> Result<Option<queue::AMQPMethod>, Exception> {
        use queue::AMQPMethod as Method;
        let (answer, nowait) = match method {
            Method::Declare(declare) => {
                // Clients repeat their declarations all the time, and an exclusive queue is a part of its connection.
                let is_routine = declare.exclusive || self.vhost.queue(declare.queue.as_str()).is_some();
                let change = format!("durable={} auto_delete={}", declare.durable, declare.auto_delete);
                let mut audit =
                    self.audit("queue.declare", &Name::Queue(declare.queue.to_string())).with_change(change);
                let declared = self.declare_queue(&declare).await;
                if let Ok(answer) = &declared
                    && declare.queue.is_empty()
                {
                    audit.path.push_str(answer.queue.as_str());
                }
                let audit = audit.unless(declare.passive || is_routine && declared.is_ok());
                (Method::DeclareOk(audit.end(declared)?), declare.nowait)
            }
            Method::Bind(queue::Bind { queue: name, exchange, routing_key, nowait, arguments }) => {
                let queue = queue_name(&self.last_queue, &name)?;
                let key = if name.is_empty() && routing_key.is_empty() { short(&queue) } else { routing_key };
                self.bind("queue.bind", &Name::Queue(queue), binding(exchange, key, arguments)?).await?;
                (Method::BindOk(queue::BindOk {}), nowait)
            }
            Method::Unbind(queue::Unbind { queue, exchange, routing_key, arguments }) => {
                let binding = binding(exchange, routing_key, arguments)?;
                if let Ok(queue) = queue_name(&self.last_queue, &queue) {
                    self.unbind("queue.unbind", &Name::Queue(queue), binding).await?;
                }
                (Method::UnbindOk(queue::UnbindOk {}), false)
            }
            Method::Purge(purge) => {
                let audit = self.audit_queue("queue.purge", &purge.queue);
                let message_count = audit.end(self.purge_queue(&purge.queue).await)?;
                (Method::PurgeOk(queue::PurgeOk { message_count }), purge.nowait)
            }
            Method::Delete(delete) => {
                let audit = self.audit_queue("queue.delete", &delete.queue);
                let message_count = audit.end(self.delete_queue(&delete).await)?;
                (Method::DeleteOk(queue::DeleteOk { message_count }), delete.nowait)
            }
            _ => return Err(unexpected_method()),
        };
        Ok((!nowait).then_some(answer))
    }

    async fn on_exchange_method(
        &self,
        method: exchange::AMQPMethod,
    ) -> Result<Option<exchange::AMQPMethod>, Exception> {
        use exchange::AMQPMethod as Method;
        let (answer, nowait) = match method {
            Method::Declare(declare) => {
                let is_routine = self.vhost.exchange(declare.exchange.as_str()).is_some();
                let change = format!("type={} durable={}", declare.kind, declare.durable);
                let audit =
                    self.audit("exchange.declare", &Name::Exchange(declare.exchange.to_string())).with_change(change);
                let declared = self.declarer().declare_exchange(&declare).await;
                audit.unless(declare.passive || is_routine && declared.is_ok()).end(declared)?;
                (Method::DeclareOk(exchange::DeclareOk {}), declare.nowait)
            }
            Method::Delete(delete) => {
                let audit = self.audit("exchange.delete", &Name::Exchange(delete.exchange.to_string()));
                audit.end(self.declarer().delete_exchange(&delete).await)?;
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
            Name::Queue(name) => format!("queues/{}/{name}", self.vhost.namespace),
            Name::Exchange(name) => format!("exchanges/{}/{name}", self.vhost.namespace),
        };
        self.audit.begin(self.session.caller(), method, path)
    }

    fn audit_queue(&self, method: &'static str, name: &ShortString) -> AuditedChange {
        let name = queue_name(&self.last_queue, name).unwrap_or_default();
        self.audit(method, &Name::Queue(name))
    }

    fn audit_binding(&self, method: &'static str, destination: &Name, binding: &Binding) -> AuditedChange {
        let mut audit = self.audit(method, destination);
        audit.path += &format!("?source={}&key={}", encode_form(&binding.source), encode_form(&binding.key));
        audit
    }

    async fn purge_queue(&self, name: &ShortString) -> Result<u32, Exception> {
        let queue = self.readable_queue(name).await?;
        declarer::purge(&self.vhost, self.session.caller(), &queue).await.map(count)
    }

    async fn declare_queue(&mut self, declare: &queue::Declare) -> Result<queue::DeclareOk, Exception> {
        let vhost = self.vhost.clone();
        // Servers of remote calls ask this way whether they can reply.
        if declare.queue.as_str() == REPLY_TO || reply_topic(&vhost.namespace, declare.queue.as_str()).is_some() {
            return Ok(queue::DeclareOk { queue: declare.queue.clone(), message_count: 0, consumer_count: 1 });
        }
        let name = match declare.queue.as_str() {
            "" if !declare.passive => random_name("amq.gen-"),
            _ => queue_name(&self.last_queue, &declare.queue)?,
        };
        let _declaration = vhost.begin_declaration(&name);
        let (queue, is_new) = if declare.passive {
            self.declarer().may_use(&topic_of(&vhost.namespace, &name)?).await?;
            (self.declarer().renewed_queue(&name).await?, false)
        } else {
            let (queue, is_new) = self.declarer().ensure_queue(&name, declare).await?;
            if is_new {
                self.exclusive_queue = declare.exclusive.then(|| queue.clone());
            }
            vhost.announce_queue_once(&queue, is_new).await?;
            (queue, is_new)
        };
        vhost.touch(&queue).await?;
        // Clients repeat their declarations when they connect, which must work while the store is away. Both branches are
        // cancel-safe.
        runtime::select! {
            biased;
            proven = Box::pin(vhost.until_no_former_owner(&queue)) => proven?,
            () = Box::pin(vhost.until_store_is_away()) => {}
        }
        sweeping::bring_up_to_date_briefly(&vhost, &queue).await;
        let depth = match unless_missing(queue.depth(vhost.broker()).await.map_err(Exception::from))? {
            Some(depth) => depth,
            // Another broker may own the topic, and expire the queue without knowing of this declaration.
            None if is_new && queue.is_deleted() => Depth::default(),
            None if declare.passive || queue.is_deleted() => return Err(vhost.not_found(&Name::Queue(name))),
            // An operator has deleted the topic or the subscription.
            None => {
                vhost.create_subscription(&queue.topic).await?;
                queue.depth(vhost.broker()).await?
            }
        };
        queue.used_ms.store(now_ms(), Relaxed);
        let (message_count, consumer_count) = (count(depth.ready()), count(depth.consumers as u64));
        let answer = queue::DeclareOk { queue: short(&name), message_count, consumer_count };
        self.last_queue = name;
        Ok(answer)
    }

    async fn delete_queue(&self, delete: &queue::Delete) -> Result<u32, Exception> {
        let Some(queue) = unless_missing(self.readable_queue(&delete.queue).await)? else { return Ok(0) };
        self.declarer().may_configure(&Name::Queue(queue.name.clone())).await?;
        let ready = declarer::check_conditions(&self.vhost, &queue, delete).await?;
        self.vhost.delete_queue(&queue).await?;
        Ok(count(ready))
    }

    async fn bind(&self, method: &'static str, destination: &Name, binding: Binding) -> Result<(), Exception> {
        let audit = self.audit_binding(method, destination, &binding);
        let is_new = self.declarer().bind(destination, &binding).await;
        audit.unless(is_new == Ok(false)).end(is_new).map(drop)
    }

    async fn unbind(&self, method: &'static str, destination: &Name, binding: Binding) -> Result<(), Exception> {
        self.audit_binding(method, destination, &binding).end(self.declarer().unbind(destination, &binding).await)
    }

    async fn readable_queue(&self, name: &ShortString) -> Result<Arc<Queue>, Exception> {
        self.declarer().readable_queue(&queue_name(&self.last_queue, name)?).await
    }

    fn declarer(&self) -> Declarer<'_> {
        Declarer { vhost: &self.vhost, session: &self.session, holder: Some(&self.holder) }
    }
}

/// An empty name stands for the queue that the channel has declared last.
pub(super) fn queue_name(last_queue: &str, name: &ShortString) -> Result<String, Exception> {
    let name = if name.is_empty() { last_queue } else { name.as_str() };
    if name.is_empty() { Err(Code::NotFound.because("no previously declared queue")) } else { Ok(name.to_owned()) }
}

fn count(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
