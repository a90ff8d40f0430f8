//! Mutual authentication of two brokers.
//!
//! Each side signs its role, the callee's key, the callee's random bytes and the [`Hello`], which has the caller's. So
//! a signature is valid for one connection to one process. The handshake neither encrypts nor protects what follows
//! it; TLS does that.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use runtime::random;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::proving::REGISTRY_PATIENCE;
use crate::wire::{self, Hello, MAGIC, VERSION};
use crate::{Member, PROOF, Peers, Problem, Service, Socket};

/// The limit for a frame of a peer that is not authenticated yet.
const MAX_HANDSHAKE_BYTES: usize = 2 << 10;

/// The limit for the request that opens a stream.
const MAX_OPENING_BYTES: usize = 256 << 10;

/// A caller must have sent its opening request within this time.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

const CALLER: &[u8] = b"hulse peers 1 caller";
const CALLEE: &[u8] = b"hulse peers 1 callee";

type Nonce = [u8; 32];

/// An authenticated broker's request for a service that is offered here. It waits for an answer.
#[derive(Debug, PartialEq)]
pub struct Accepted {
    pub service: String,
    pub opening: Bytes,
}

pub(crate) struct Identity {
    broker_id: String,
    key: Ed25519KeyPair,
}

impl Identity {
    pub(crate) fn new(broker_id: String, seed: [u8; 32]) -> Identity {
        Identity { broker_id, key: Ed25519KeyPair::from_seed_unchecked(&seed).expect("any 32 bytes are a seed") }
    }

    pub(crate) fn public_key(&self) -> &[u8] {
        self.key.public_key().as_ref()
    }

    /// Performs the caller's side, up to the opening request.
    pub(crate) async fn introduce(
        &self,
        socket: &mut dyn Socket,
        service: &Service,
        callee_key: &[u8],
        nonce: Nonce,
    ) -> Result<(), Problem> {
        let (broker, name) = (self.broker_id.clone(), service.name.to_owned());
        let hello = Hello { broker, service: name, service_version: service.version, nonce: nonce.into() };
        let hello = hello.encode_to_vec();
        wire::write_frame(socket, &[&MAGIC[..], &[VERSION]].concat(), &hello).await?;
        let challenge = wire::read_answer(socket, MAX_HANDSHAKE_BYTES).await?;
        let challenge = Nonce::try_from(&*challenge).map_err(|_| Problem::Malformed)?;
        let signed = |role| transcript(role, callee_key, &challenge, &hello);
        wire::write_frame(socket, &[], self.key.sign(&signed(CALLER)).as_ref()).await?;
        let signature = wire::read_answer(socket, MAX_HANDSHAKE_BYTES).await?;
        if verifies(callee_key, &signed(CALLEE), &signature) { Ok(()) } else { Err(Problem::WrongKey) }
    }
}

impl Peers {
    /// Authenticates the sender of a connection that begins with [`FIRST_BYTE`](crate::FIRST_BYTE), and reads its
    /// opening request. After an error the connection must be closed; the caller has been told why.
    pub async fn accept(&self, socket: &mut dyn Socket) -> Result<Accepted, Problem> {
        let accept = async {
            let accepted = self.verify_caller(socket).await;
            if let Err(problem) = &accepted {
                // A stranger must not learn the addresses of the metadata store.
                let is_private = matches!(problem, Problem::Registry(_));
                let why =
                    if is_private { "the registry of brokers cannot be read".into() } else { problem.to_string() };
                // The connection is closed in any case.
                let _ = wire::write_answer(socket, Err(why.as_bytes())).await;
            }
            accepted
        };
        timeout(ACCEPT_TIMEOUT, accept).await.unwrap_or(Err(Problem::TimedOut(ACCEPT_TIMEOUT)))
    }

    async fn verify_caller(&self, socket: &mut dyn Socket) -> Result<Accepted, Problem> {
        let (hello, encoded) = read_hello(socket).await?;
        let (identity, challenge) = (&self.0.identity, random::value::<Nonce>());
        wire::write_answer(socket, Ok(&challenge)).await?;
        let signature = wire::read_frame(socket, MAX_HANDSHAKE_BYTES).await?;
        let signed = |role| transcript(role, identity.public_key(), &challenge, &encoded);
        let is_caller =
            |member: &Member| member.id == hello.broker && verifies(&member.public_key(), &signed(CALLER), &signature);
        let finding = self.0.registry.find(is_caller);
        if hello.service == PROOF.name {
            // An outage may hide the last change of the registry. This service gives a former member nothing.
            match timeout(REGISTRY_PATIENCE, finding).await {
                Ok(Ok(found)) => _ = found.ok_or(Problem::WrongKey)?,
                _ if self.outdated_members().is_some_and(|members| members.iter().any(is_caller)) => {}
                Ok(Err(error)) => return Err(error.into()),
                Err(_) => return Err(Problem::TimedOut(REGISTRY_PATIENCE)),
            }
        } else {
            finding.await?.ok_or(Problem::WrongKey)?;
        }
        let Hello { service, service_version: caller, .. } = hello;
        match self.offered_version(&service).ok_or(Problem::UnknownService)? {
            callee if callee == caller => {}
            callee => return Err(Problem::Version { what: format!("`{service}`"), caller, callee }),
        }
        wire::write_answer(socket, Ok(identity.key.sign(&signed(CALLEE)).as_ref())).await?;
        Ok(Accepted { service, opening: wire::read_frame(socket, MAX_OPENING_BYTES).await? })
    }
}

/// Returns the caller's first message, and its bytes.
pub(crate) async fn read_hello(socket: &mut dyn Socket) -> Result<(Hello, Bytes), Problem> {
    let [magic @ .., version] = socket.read_u32().await?.to_be_bytes();
    if magic != MAGIC {
        return Err(Problem::Malformed);
    }
    // The frame is read first, because closing a socket with unread input would discard the refusal.
    let encoded = wire::read_frame(socket, MAX_HANDSHAKE_BYTES).await?;
    if version != VERSION {
        let what = "the protocol between brokers".to_owned();
        return Err(Problem::Version { what, caller: version.into(), callee: VERSION.into() });
    }
    Ok((Hello::decode(&*encoded).map_err(|_| Problem::Malformed)?, encoded))
}

fn transcript(role: &[u8], callee_key: &[u8], challenge: &Nonce, hello: &[u8]) -> Vec<u8> {
    [role, callee_key, challenge, hello].concat()
}

fn verifies(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, key).verify(message, signature).is_ok()
}
