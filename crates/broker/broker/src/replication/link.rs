//! Serves one link: makes sure that the remote topic matches the local one, opens the producer, and passes frames to it.

use std::pin::pin;
use std::sync::Arc;

use broker_types::{Schema, is_system};
use bytes::Bytes;
use client::{Client, RawEvent, RawProducer, RequestError};
use ledger::ErrorChain;
use managed_ledger::Position;
use pulsar_proto::TopicName;
use pulsar_proto::proto::ServerError;
use replication::Event;
use tokio::sync::mpsc;
use topics::{LinkCommand, LinkEvents, LinkRequest};

use super::Replication;
use super::remote::Remote;
use super::subjects::SubjectSender;

/// A longer reason is cut. Pulsar puts whole schemas and stack traces into some errors.
const MAX_REASON_BYTES: usize = 1000;

impl Replication {
    /// Runs until the link fails or its topic drops it.
    pub(super) async fn serve_link(self: Arc<Self>, mut request: LinkRequest) {
        let mut commands = std::mem::replace(&mut request.commands, mpsc::unbounded_channel().1);
        // No command is sent before the link is open, so the second branch means that the topic has given it up.
        // Opening is cancel-safe.
        let opened = runtime::select! {
            opened = Box::pin(self.open_link(&request)) => opened,
            _ = commands.recv() => return,
        };
        let producer = match opened {
            Ok(producer) => producer,
            Err(reason) => return fail(&request.events, reason),
        };
        let target = (&*request.cluster, &request.topic);
        let mut subjects = self.subject_sender(&request.cluster, &request.topic);
        if let Some(sender) = &mut subjects
            && let Err(reason) = Box::pin(self.send_subjects(sender, target, &producer)).await
        {
            return fail(&request.events, reason);
        }
        request.events.set_connection(producer.address());
        let (producer_id, max_message_bytes) = (producer.id(), producer.max_message_bytes());
        request.events.push(Event::Connected { producer_id, max_message_bytes });
        let is_shadow = replication::shadow::is_shadow(&request.cluster);
        let mut becomes_copy = pin!(self.copy_status.until_copy());
        loop {
            // A copy sends nothing more, and a new schema goes ahead of its records. All branches are cancel-safe.
            let command = runtime::select! {
                biased;
                copy = &mut becomes_copy, if !is_shadow => return fail(&request.events, copy.to_string()),
                Some(sender) = after_change(subjects.as_mut()) => {
                    match Box::pin(self.send_subjects(sender, target, &producer)).await {
                        Ok(()) => continue,
                        Err(reason) => return fail(&request.events, reason),
                    }
                }
                command = commands.recv() => command,
            };
            let Some(command) = command else { return };
            match command {
                LinkCommand::Send(frames) => producer.send(frames),
                LinkCommand::RegisterSchema(local) => {
                    match Box::pin(self.copy_schema(&request.topic, &local, &producer)).await {
                        Ok(remote) => request.events.push(Event::SchemaRegistered { local, remote }),
                        Err(reason) => return fail(&request.events, reason),
                    }
                }
            }
        }
    }

    async fn open_link(&self, request: &LinkRequest) -> Result<RawProducer, String> {
        let is_shadow = replication::shadow::is_shadow(&request.cluster);
        let (client, not_created) = if is_shadow {
            self.check_is_shadow(&request.remote_topic, &request.topic).await?;
            (self.own_cluster().await?.client(&request.remote_topic, request.shard).await?, None)
        } else {
            let remote = self.remote_cluster(&request.cluster, &request.topic).await?;
            let client = remote.client(&request.remote_topic, request.shard).await?;
            let not_created = self.match_remote_topic(request, &remote, &client).await?;
            if let Some(rules) = self.log_rules(&request.topic).await? {
                remote.send_log_configs(&request.remote_topic.partitioned_topic(), &rules.source).await?;
            }
            (client, not_created)
        };
        let open = |schema: Option<Schema>| {
            let events = request.events.clone();
            let on_event = move |event| report(&events, event, is_shadow);
            client.raw_producer(
                request.remote_topic.as_str(),
                &request.producer_name,
                schema.map(Into::into),
                Vec::new(),
                on_event,
            )
        };
        let mut opened = open(None).await;
        // A topic that enforces schema validation takes no producer without a schema.
        if let Err(RequestError::Refused { code: ServerError::IncompatibleSchema, .. }) = opened
            && let Some(newest) =
                self.topic_schemas.schema(&request.topic, None).await.map_err(|error| error.message)?
        {
            opened = open(Some(newest.schema)).await;
        }
        opened.map_err(|error| match (&error, not_created) {
            (RequestError::Refused { code: ServerError::TopicNotFound, .. }, Some(why)) => why,
            (RequestError::Refused { .. }, _) => format!("the cluster refuses the producer: {error}"),
            _ => ErrorChain(&error).to_string(),
        })
    }

    /// Creates the remote topic if it is missing, and fails if it is partitioned differently so that this topic has no
    /// counterpart. Returns why a non-partitioned topic could not be created; the producer may still create it.
    async fn match_remote_topic(
        &self,
        request: &LinkRequest,
        remote: &Remote,
        client: &Client,
    ) -> Result<Option<String>, String> {
        let local = self.tenancy.partitioned(&request.topic.partitioned_topic()).await;
        let here = local.map_err(|error| error.message)?.map_or(0, |metadata| metadata.partitions);
        let topic = if here > 0 { request.remote_topic.partitioned_topic() } else { request.remote_topic.clone() };
        let there = client.existing_partitions(topic.as_str()).await.map_err(|error| ErrorChain(&error).to_string())?;
        let index = request.remote_topic.partition_index().unwrap_or(0);
        match (here, there) {
            (0, Some(0)) => return Ok(None),
            (0, Some(there)) => {
                return Err(format!("{topic} has {there} partitions there, but is not partitioned here"));
            }
            (_, Some(0)) => return Err(format!("{topic} has {here} partitions here, but is not partitioned there")),
            (_, Some(there)) if index < there => return Ok(None),
            (_, Some(_))
                if self.config.replication.creates_remote_topics && self.log_rules(&request.topic).await?.is_some() =>
            {
                return remote.grow(&topic, here).await.map(|()| None);
            }
            (_, Some(there)) => {
                return Err(format!(
                    "{topic} has {here} partitions here, but only {there} there: use `topics update-partitioned-topic`"
                ));
            }
            // Producers create these topics whatever the settings are.
            (0, None) if !topic.is_persistent() || is_system(&topic) => return Ok(None),
            (_, None) if !self.config.replication.creates_remote_topics => {
                return Err(format!(
                    "{topic} does not exist there, and createTopicToRemoteClusterForReplication is off"
                ));
            }
            (_, None) if !request.may_create => {
                return Err(format!("{topic} was deleted there; it is created again for the next message"));
            }
            (_, None) => {}
        }
        // The replicators of all partitions try this at the same time.
        let created = remote.create(&topic, here).await;
        let failed = created.err().map(|why| format!("{topic} does not exist there, and cannot be created: {why}"));
        match failed {
            Some(why) if here > 0 => Err(why),
            failed => Ok(failed),
        }
    }

    /// Returns the remote version of a local schema version, or `None` if the schema has been deleted here.
    async fn copy_schema(
        &self,
        topic: &TopicName,
        local: &[u8],
        producer: &RawProducer,
    ) -> Result<Option<Bytes>, String> {
        let Ok(version) = local.try_into().map(i64::from_be_bytes) else { return Ok(None) };
        let found = self.topic_schemas.schema(topic, Some(version)).await;
        let Some(found) = found.map_err(|error| format!("cannot read schema version {version}: {error}"))? else {
            return Ok(None);
        };
        match producer.register_schema(found.schema.into()).await {
            Ok(remote) => Ok(Some(remote).filter(|remote| !remote.is_empty())),
            Err(error @ RequestError::Refused { .. }) => {
                Err(format!("the cluster refuses schema version {version}: {error}"))
            }
            Err(error) => Err(ErrorChain(&error).to_string()),
        }
    }
}

/// Waits until the subjects have changed. Returns `None` if they never will.
async fn after_change(sender: Option<&mut SubjectSender>) -> Option<&mut SubjectSender> {
    let sender = sender?;
    sender.changes.next().await.map(|_| sender)
}

fn report(events: &LinkEvents, event: RawEvent, is_shadow: bool) {
    match event {
        RawEvent::Stored { position, .. } if is_shadow => {
            let through = position.map_or(Position::EARLIEST, |(ledger, entry)| Position::new(ledger, entry));
            events.push(Event::Released { through });
        }
        RawEvent::Stored { sequence_id, .. } => events.push(Event::Stored { first: sequence_id, count: 1 }),
        RawEvent::Refused { code, message, .. } => {
            fail(events, format!("the cluster refuses a message: {message} ({code:?})"))
        }
        RawEvent::Closed => fail(events, "the cluster has closed the producer, or the connection was lost".to_owned()),
    }
}

fn fail(events: &LinkEvents, mut reason: String) {
    reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
    events.push(Event::Failed { reason });
}
