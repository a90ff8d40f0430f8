//! Publishing over REST while the bookie is slow.

use std::pin::pin;

use authorization::Caller;
use broker::BrokerConfig;
use broker::api::{OwnOutbox, shared_producer};
use futures_util::FutureExt;
use pulsar_proto::proto::MessageMetadata;
use tokio::sync::oneshot;
use tokio::task::unconstrained;

use super::fixture::with_fixture;
use crate::Settings;
use crate::producing::{send, validate};

#[test]
fn a_sent_message_keeps_its_room_after_its_client_has_disconnected() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        fixture.check("PUT /admin/v2/persistent/public/default/t => 204").await;
        let (broker, network) = (&fixture.admin.broker, &fixture.admin.network);
        let outbox = broker.new_outbox();
        let request = shared_producer("persistent://public/default/t".parse().unwrap(), outbox.clone());
        let (producer, _) = broker.session(Caller::default()).create_producer(request).await.unwrap();
        let messages = [0, 1].map(|sequence_id| (MessageMetadata { sequence_id, ..Default::default() }, vec![0; 1000]));
        let publishes = validate(&producer, messages.into(), None).unwrap();
        let first_bytes = publishes[0].payload.len();

        fixture.bookie.hold_adds();
        let (client, disconnected) = oneshot::channel::<()>();
        let account = network.account("public");
        let mut sending = pin!(unconstrained(send(
            &producer,
            OwnOutbox::new(outbox),
            &account,
            publishes,
            Some(disconnected.map(drop))
        )));
        assert!(sending.as_mut().now_or_never().is_none());
        drop(client);
        assert!(sending.as_mut().now_or_never().is_none());
        assert_eq!(network.used_bytes(), first_bytes);

        fixture.bookie.resume_adds();
        assert!(matches!(sending.await[..], [Ok(_), Err(_)]));
        assert_eq!(network.used_bytes(), 0);
    });
}

#[test]
fn every_wait_of_a_producer_that_its_topic_has_closed_ends_with_a_transient_error() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let broker = &fixture.admin.broker;
        let mut outbox = OwnOutbox::new(broker.new_outbox());
        let request = shared_producer("persistent://public/default/t".parse().unwrap(), outbox.outbox().clone());
        let (producer, _) = broker.session(Caller::default()).create_producer(request).await.unwrap();
        fixture.check("PUT /admin/v2/persistent/public/default/t/unload => 204").await;
        let publishes = validate(&producer, vec![(MessageMetadata::default(), Vec::new())], None).unwrap();
        publishes.into_iter().for_each(|publish| _ = producer.send(publish));

        assert!(outbox.receipt().await.unwrap_err().is_transient());
        assert!(outbox.receipt().now_or_never().unwrap().unwrap_err().is_transient());
        assert!(outbox.skip_to_close());
    });
}
