//! Tests of the binary and the library that need nothing but Rust. Those with the official clients are in `tests/e2e`.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types, reason = "test code")]

mod features;
mod library;
#[cfg(feature = "cli")]
mod protocols;

use std::time::Duration;

use bytes::Bytes;
use client::{Client, StartPosition};

/// Only a hang takes this long.
const WITHIN: Duration = Duration::from_secs(60);

async fn send(url: &str, topic: &str, text: &'static str) {
    let client = Client::new(url.parse().unwrap(), Default::default());
    client.producer(topic, Default::default()).await.unwrap().send(Bytes::from(text)).await.unwrap();
    client.close().await;
}

async fn first_message(url: &str, topic: &str) -> Bytes {
    let client = Client::new(url.parse().unwrap(), Default::default());
    let reader = client.reader(topic, StartPosition::Earliest, Default::default()).await.unwrap();
    let message = tokio::time::timeout(WITHIN, reader.next()).await.expect(topic).unwrap();
    client.close().await;
    message.payload
}
