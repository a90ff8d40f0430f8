//! Confluent's Schema Registry API, once for each namespace, below `/schema-registry/{tenant}/{namespace}`.
//!
//! The permission of a request depends on the subjects that it names, so this is an [`Extension`] that checks them itself.
//! `call` has the permissions and the parameters, `schemas`, `settings` and `replicas` the handlers, and `failure` the
//! error codes.

mod call;
mod failure;
mod replicas;
mod schemas;
mod settings;

use std::sync::Arc;

use authorization::Caller;
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::{Router, middleware};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use broker::Broker;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use self::call::{Call, Need};
use self::failure::Failure;
use crate::{Admin, Extension};

const ROOT: &str = "/schema-registry/";
const CONTENT_TYPE: &str = "application/vnd.schemaregistry.v1+json";

/// Serves Confluent's Schema Registry API on the broker's HTTP ports.
pub struct SchemaRegistryApi(pub Broker);

type Answer = Result<Value, Failure>;

impl Extension for SchemaRegistryApi {
    fn serves(&self, request: &Request) -> bool {
        request.uri().path().starts_with(ROOT)
    }

    fn serve(self: Arc<Self>, caller: Caller, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async move {
            let (status, body) = match answer(&self.0, caller, request).await {
                Ok(Value::String(schema)) => (StatusCode::OK, schema),
                Ok(json) => (StatusCode::OK, json.to_string()),
                Err(failure) => (failure.status(), json!(failure).to_string()),
            };
            (status, [(header::CONTENT_TYPE, CONTENT_TYPE)], body).into_response()
        })
    }

    /// Many of Confluent's tools know only basic authentication, so the password may be `token:JWT`, as in SASL.
    fn before_authentication(&self, _: &Admin, router: Router) -> Router {
        router.layer(middleware::map_request(async |mut request: Request| {
            if let Some(bearer) = token_in_password(&request) {
                request.headers_mut().insert(header::AUTHORIZATION, bearer);
            }
            request
        }))
    }

    fn only_reads(&self, request: &Request) -> bool {
        let Some(path) = request.uri().path().strip_prefix(ROOT) else { return false };
        let parts = Vec::from_iter(path.split('/'));
        request.method() == Method::POST
            && matches!(parts[..], [_, _, "subjects", _] | [_, _, "compatibility", ..] | [_, _, "replicas", "missing"])
    }
}

async fn answer(broker: &Broker, caller: Caller, request: Request) -> Answer {
    let unknown =
        || Failure::new(404, format!("no such resource: the URL of a registry ends in {ROOT}TENANT/NAMESPACE"));
    let decode = |part: &str| url_encoding::decode_path(part).map(String::from);
    let parts: Option<Vec<_>> = request.uri().path()[ROOT.len()..].split('/').map(decode).collect();
    let parts = parts.ok_or_else(unknown)?;
    let [tenant, namespace, path @ ..] = &Vec::from_iter(parts.iter().map(String::as_str))[..] else {
        return Err(unknown());
    };
    let namespace = format!("{tenant}/{namespace}").parse().map_err(|_| unknown())?;
    let method = request.method().clone();
    let call = &Call::new(broker, caller, namespace, request).await?;
    let [read, write, manage] =
        [Need::Read, Need::Write, Need::Manage].map(|need| move |name| call.subject(name, need));
    match (method.as_str(), path) {
        ("GET", []) => Ok(json!({})),
        ("GET", ["contexts"]) => Ok(json!(["."])),
        ("GET", ["schemas", "types"]) => Ok(json!(["JSON", "PROTOBUF", "AVRO"])),
        ("GET", ["schemas"]) => schemas::all(call).await,
        ("GET", ["schemas", "ids" | "guids", id]) => schemas::by_id(call, id, "").await,
        ("GET", ["schemas", "ids", id, view @ ("schema" | "subjects" | "versions")]) => {
            schemas::by_id(call, id, view).await
        }
        ("GET", ["subjects"]) => schemas::subjects(call).await,
        ("GET", ["subjects", name, "versions"]) => schemas::numbers(call, read(name).await?).await,
        ("GET", ["subjects", name, "versions", number]) => schemas::version(call, read(name).await?, number).await,
        ("GET", ["subjects", name, "versions", number, "schema"]) => {
            Ok(schemas::version(call, read(name).await?, number).await?["schema"].take())
        }
        ("GET", ["subjects", name, "versions", number, "referencedby"]) => {
            schemas::referrers(call, read(name).await?, number).await
        }
        ("POST", ["subjects", name]) => schemas::look_up(call, read(name).await?).await,
        ("POST", ["subjects", name, "versions"]) => schemas::register(call, write(name).await?).await,
        ("POST", ["subjects", name, "adopt"]) => schemas::adopt(call, write(name).await?).await,
        ("POST", ["compatibility", "subjects", name, "versions", number @ ..]) if number.len() <= 1 => {
            schemas::check(call, read(name).await?, number.first().copied()).await
        }
        ("POST", ["replicas", "missing"]) => replicas::missing(call).await,
        ("POST", ["replicas"]) => replicas::receive(call).await,
        ("DELETE", ["subjects", name]) => schemas::delete(call, manage(name).await?, None).await,
        ("DELETE", ["subjects", name, "versions", number]) => {
            schemas::delete(call, manage(name).await?, Some(number)).await
        }
        ("GET" | "PUT" | "DELETE", [setting @ ("config" | "mode"), name @ ..]) if name.len() <= 1 => {
            let need = if method == Method::GET { Need::Read } else { Need::Manage };
            let subject = match name {
                [name] => call.subject(name, need).await?,
                _ => call.require("", need).await.map(|()| "")?,
            };
            match *setting {
                "config" => settings::level(call, &method, subject).await,
                _ => settings::mode(call, &method, subject).await,
            }
        }
        _ => Err(unknown()),
    }
}

fn token_in_password(request: &Request) -> Option<HeaderValue> {
    let given = request.headers().get(header::AUTHORIZATION).filter(|_| request.uri().path().starts_with(ROOT))?;
    let credentials =
        String::from_utf8(BASE64_STANDARD.decode(given.as_bytes().strip_prefix(b"Basic ")?).ok()?).ok()?;
    format!("Bearer {}", credentials.split_once(':')?.1.strip_prefix("token:")?).parse().ok()
}
