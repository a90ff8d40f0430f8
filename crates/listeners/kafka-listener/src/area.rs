//! Areas, which are the groups of APIs that share state, and the shape of their handlers.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::task::{Context, Poll};

use broker::api::TopicName;
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use kafka_protocol::messages::ApiKey;
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};
use tracing::{debug, error};

use crate::decode::{MAX_FIELDS, decode_within};
use crate::{ConnectionState, Cx, Refusal, Sample, Settings, Shared};

/// The most fields in a request whose response may have a message of a kilobyte for each four bytes of the request.
const MAX_EXPLAINED_FIELDS: usize = 10_000;

/// A group of APIs with their state.
pub(crate) trait Area: Send + Sync + Sized + 'static {
    /// The area's state for one connection.
    type Connection: Default + Send;

    const APIS: &'static [Api];

    /// The key types of FindCoordinator that this area coordinates.
    const COORDINATORS: &'static [(i8, FindCoordinator)] = &[];

    /// The finalized features that ApiVersions reports, with their levels.
    const FEATURES: &'static [(&'static str, i16)] = &[];

    /// Creates the state. It must start no task and no timer, so that an unused listener costs nothing.
    fn new(settings: &Settings) -> Self;

    /// Returns whether the area's APIs, coordinators and features are offered.
    fn is_enabled(_settings: &Settings) -> bool {
        true
    }

    /// Called once when the listener starts, for work that must go on even if no client returns after a restart.
    fn start(_shared: &Arc<Shared>) {}

    /// Called whenever a connection's task is polled, before answers are collected.
    fn poll_connection(_state: &mut ConnectionState, _cx: &mut Context<'_>) {}

    /// Appends the area's metrics.
    fn samples(&self, _out: &mut Vec<Sample>) {}

    /// Ends the area's tasks. All connections have closed.
    fn stop(&self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// Returns the partition whose owner coordinates a key.
pub(crate) type FindCoordinator = fn(Cx, StrBytes) -> BoxFuture<'static, Result<TopicName, Refusal>>;

/// Starts a request. The bytes are its body, after the header.
pub(crate) type Serve = fn(&mut ConnectionState, Call, Bytes) -> Reply;

/// A row of the table of APIs.
#[derive(Clone, Copy)]
pub(crate) struct Api {
    pub(crate) key: ApiKey,
    pub(crate) min_version: i16,
    pub(crate) max_version: i16,
    /// Whether a request starts while earlier ones of the same API are unanswered.
    pub(crate) is_pipelined: bool,
    pub(crate) serve: Serve,
}

/// The header of a request.
pub(crate) struct Call {
    pub(crate) key: ApiKey,
    pub(crate) version: i16,
    /// Empty if the client sent none. It is a slice of the read buffer.
    pub(crate) client_id: StrBytes,
}

/// What a handler makes of a request.
pub(crate) enum Reply {
    Now(Body),
    /// Polled only while the request is the oldest unanswered one, and dropped if the connection closes.
    Later(BoxFuture<'static, Reply>),
    /// Like `Later` without an allocation: the request waits in a queue in the area's state of the connection.
    Poll(fn(&mut ConnectionState, &mut Context<'_>) -> Poll<Reply>),
    /// The client expects no response.
    None,
    /// Closes the connection for this reason, after the earlier responses.
    Close(&'static str),
}

/// An encoded response without its size and header.
pub(crate) enum Body {
    One(Bytes),
    /// Large parts are written without being copied.
    Many(Vec<Bytes>),
    /// Like `Many`, with the weight that the response has in the connection's outbox until it is written.
    Charged(Vec<Bytes>, usize),
}

/// The APIs, coordinators and features of the enabled areas.
#[derive(Default)]
pub(crate) struct Offered {
    /// Indexed by API key.
    apis: Vec<Option<Api>>,
    pub(crate) coordinators: Vec<(i8, FindCoordinator)>,
    pub(crate) features: Vec<(&'static str, i16)>,
}

impl Api {
    pub(crate) const fn raw(key: ApiKey, versions: RangeInclusive<i16>, serve: Serve) -> Api {
        Api { key, min_version: *versions.start(), max_version: *versions.end(), is_pipelined: false, serve }
    }

    pub(crate) const fn pipelined(self) -> Api {
        Api { is_pipelined: true, ..self }
    }

    pub(crate) fn has_version(&self, version: i16) -> bool {
        (self.min_version..=self.max_version).contains(&version)
    }
}

impl Call {
    /// Decodes the body in bounded memory. The error is the reply that closes the connection, as Kafka does.
    pub(crate) fn decode<R: Decodable>(&self, mut body: Bytes) -> Result<R, Reply> {
        let max_fields = match self.key {
            ApiKey::DescribeProducers
            | ApiKey::DescribeShareGroupOffsets
            | ApiKey::AlterShareGroupOffsets
            | ApiKey::DeleteShareGroupOffsets
            | ApiKey::AlterPartitionReassignments => MAX_EXPLAINED_FIELDS,
            _ => MAX_FIELDS,
        };
        decode_within(&mut body, self.version, max_fields).map_err(|error| {
            debug!(api = ?self.key, version = self.version, %error, "cannot parse a Kafka request");
            Reply::Close("a request is malformed")
        })
    }
}

impl Reply {
    pub(crate) fn of<R: Encodable>(response: &R, version: i16) -> Reply {
        let encoded = response.compute_size(version).and_then(|size| {
            let mut bytes = BytesMut::with_capacity(size);
            response.encode(&mut bytes, version).map(|()| bytes.freeze())
        });
        match encoded {
            Ok(bytes) => Reply::Now(Body::One(bytes)),
            Err(error) => {
                error!(response = std::any::type_name::<R>(), version, %error, "cannot encode a Kafka response");
                Reply::Close("a response cannot be encoded")
            }
        }
    }
}

impl From<Bytes> for Body {
    fn from(bytes: Bytes) -> Body {
        Body::One(bytes)
    }
}

impl From<Vec<Bytes>> for Body {
    fn from(parts: Vec<Bytes>) -> Body {
        Body::Many(parts)
    }
}

impl Offered {
    pub(crate) fn add<A: Area>(&mut self, settings: &Settings) {
        if !A::is_enabled(settings) {
            return;
        }
        for api in A::APIS {
            let index = api.key as usize;
            self.apis.resize(self.apis.len().max(index + 1), None);
            assert!(self.apis[index].replace(*api).is_none(), "two areas serve {:?}", api.key);
        }
        self.coordinators.extend(A::COORDINATORS);
        self.features.extend(A::FEATURES);
    }

    pub(crate) fn api(&self, key: i16) -> Option<Api> {
        *self.apis.get(usize::try_from(key).ok()?)?
    }

    pub(crate) fn apis(&self) -> impl Iterator<Item = &Api> {
        self.apis.iter().flatten()
    }
}

/// Serves a request with an `async fn(Cx, Request) -> Response`.
pub(crate) fn serve_async<R, F>(state: &ConnectionState, call: &Call, body: Bytes, handler: fn(Cx, R) -> F) -> Reply
where
    R: Decodable,
    F: Future<Output: Encodable> + Send + 'static,
{
    let (response, version) = match call.decode(body) {
        Ok(request) => (handler(state.cx(call), request), call.version),
        Err(close) => return close,
    };
    Reply::Later(Box::pin(futures_util::FutureExt::map(response, move |response| Reply::of(&response, version))))
}

/// Makes the row of an API that is served by an `async fn(Cx, Request) -> Response`.
macro_rules! api {
    ($key:ident, $versions:expr, $handler:expr) => {
        $crate::Api::raw(::kafka_protocol::messages::ApiKey::$key, $versions, |state, call, body| {
            $crate::area::serve_async(state, &call, body, $handler)
        })
    };
}
pub(crate) use api;

/// Defines `Areas` and `ConnectionAreas`, with one field for each area.
macro_rules! areas {
    ($($name:ident: $area:ty,)*) => {
        /// The shared state of each area.
        #[allow(dead_code, reason = "some areas share nothing")]
        pub(crate) struct Areas {
            $(pub(crate) $name: $area,)*
        }

        /// The state of each area for one connection.
        #[derive(Default)]
        #[allow(dead_code, reason = "some areas keep nothing for a connection")]
        pub(crate) struct ConnectionAreas {
            $(pub(crate) $name: <$area as Area>::Connection,)*
        }

        impl Areas {
            fn new(settings: &Settings) -> (Areas, area::Offered) {
                let mut offered = area::Offered::default();
                $(offered.add::<$area>(settings);)*
                (Areas { $($name: <$area as Area>::new(settings),)* }, offered)
            }

            fn start(shared: &Arc<Shared>) {
                $(if <$area as Area>::is_enabled(&shared.settings) {
                    <$area as Area>::start(shared);
                })*
            }

            fn poll_connection(state: &mut ConnectionState, cx: &mut std::task::Context<'_>) {
                $(<$area as Area>::poll_connection(state, cx);)*
            }

            fn samples(&self, out: &mut Vec<Sample>) {
                $(Area::samples(&self.$name, out);)*
            }

            async fn stop(&self) {
                $(Area::stop(&self.$name).await;)*
            }
        }
    };
}
pub(crate) use areas;
