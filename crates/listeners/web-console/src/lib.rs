//! The web console: its files, its sessions, and the endpoints that exist only for its pages, such as alerts, the list of
//! topics and the SQL client.
//!
//! `admin` mounts it as an [`Extension`], and knows nothing else of it. The pages are plain ES modules in `assets`. For
//! everything that Pulsar's REST API offers they call that API, with the user's rights. The listeners of all brokers
//! are asked through the `Inspector` trait of `network`. The endpoint for alerts also serves `hulse health`.
//!
//! Read first: [`Console`], then `assets/app.js`. The `tests` module sends requests to an in-memory broker, and
//! `tests/e2e/console` drives the pages in a browser.
//!
//! # Invariants
//!
//! - Only the files are served without authentication, and they contain no data.
//! - Every route declares the permission that it requires, and `admin` checks it. An open route that spans tenants
//!   leaves out what the caller may not see.
//! - While no page is open, the console reads no message. It keeps only the newest log lines and counters.
//!
//! | To change | start in |
//! |---|---|
//! | a page | `assets/app.js`; a new file must be listed in `files` |
//! | signing in | `session` |
//! | the read-only mode, and hidden payloads | `restrictions` |
//! | the routes for the clients of Kafka and MQTT | `protocols` |
//! | the history of the charts, and backlogs in messages | `activity` |
//! | browsing and searching a topic, producing, and dead letters | `messages` |
//! | how the open conditions of all servers are collected | `alerts` |
//! | what a server contributes to a bug report | `server_reports` |
//! | the statements of the query page | `sql` |
//! | the log lines that are kept | `recent_log` |
//! | how the audit trail is read, and which tenants a record concerns | `audit` |

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod activity;
mod alerts;
mod audit;
mod bookie_figures;
mod figures;
mod files;
#[doc(hidden)]
pub mod fuzz;
mod messages;
mod protocols;
mod recent_log;
mod restrictions;
mod server_reports;
mod session;
mod sql;
#[cfg(test)]
mod tests;
mod tokens;
mod topic_list;

use std::sync::{Arc, OnceLock};

use admin::reply::Refusal;
use admin::{Admin, Extension, Routes};
use audit_trail::AuditTrail;
pub use authentication::OpenIdClientSettings;
use axum::extract::Request;
use axum::{Router, middleware};
use broker::BrokerError;
use bytes::Bytes;
use conditions::Monitor;
use futures_util::future::BoxFuture;
use gateway::Gateway;
use network::{Inspector, Network, Question, json_answer};

use self::messages::{browsing, dead_letters, records, search};
pub use self::recent_log::keep_log_line;
pub use self::server_reports::Process;
pub use self::session::open_id::OpenIdClient;
pub use self::sql::{SqlService, SqlServiceError};
pub use self::tokens::{CannotIssueTokens, TokenIssuing};

const INSPECTOR: &str = "console";

/// Reads the metrics of this process that are not about topics.
pub type Samples = Arc<dyn Fn() -> Vec<telemetry::Sample> + Send + Sync>;

/// The web console of one broker. Mount it with [`Admin::with_extension`].
pub struct Console {
    settings: Settings,
    network: Network,
    monitor: Arc<Monitor>,
    audit_trail: Arc<AuditTrail>,
    /// A search may read the whole trail, so those of tenants take turns.
    audit_turn: tokio::sync::Mutex<()>,
    gateway: Gateway,
    search_turns: search::Turns,
    replay_turns: search::Turns,
    topic_snapshots: topic_list::SharedSnapshots,
    alerts: alerts::SharedReport,
    history: activity::History,
    process: OnceLock<Process>,
    /// The id of the bookie in this process, and the metrics that include its own.
    own_bookie: OnceLock<(String, Samples)>,
}

/// The settings of the console. Each field names its configuration key.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The server that runs the queries (`sqlServiceUrl`).
    pub sql: Option<SqlService>,
    /// Whether changes from browsers are refused (`consoleReadOnly`).
    pub is_read_only: bool,
    /// Whether the files are served only over the loopback interface (`consoleOpenToEveryone`).
    pub is_local_only: bool,
    /// `None` if super-users cannot create tokens (`consoleJwtMaxSeconds`).
    pub token_issuing: Option<TokenIssuing>,
    /// `None` if users can only paste a token (`consoleOpenIDClientId`).
    pub open_id: Option<Arc<OpenIdClient>>,
    /// Whether the content of messages is refused to the console (`consoleHidePayloads`).
    pub are_payloads_hidden: bool,
    /// The names whose values the pages mask, separated by commas (`consoleMaskedFields`).
    pub masked_fields: String,
    /// The names of the protocols beside Pulsar's that have a port.
    pub protocols: Vec<&'static str>,
    /// Tells the audit trail whose users act. `None` without authentication.
    pub users: Option<Arc<authentication::UserStore>>,
    /// The tenant of the AMQP virtual hosts that name none (`amqpTenant`).
    pub amqp_tenant: String,
}

/// Replaces the session of a request by its token. A proxy needs this before it authenticates the request.
pub fn resume_sessions(router: Router) -> Router {
    router.layer(middleware::from_fn(session::resume))
}

impl Console {
    pub fn new(
        settings: Settings,
        network: &Network,
        monitor: Arc<Monitor>,
        audit_trail: Arc<AuditTrail>,
    ) -> Arc<Self> {
        let console = Arc::new(Self {
            settings,
            network: network.clone(),
            monitor,
            audit_trail,
            audit_turn: Default::default(),
            gateway: Gateway::new(network.broker().clone()),
            search_turns: Default::default(),
            replay_turns: Default::default(),
            topic_snapshots: Default::default(),
            alerts: Default::default(),
            history: Default::default(),
            process: OnceLock::new(),
            own_bookie: OnceLock::new(),
        });
        network.add_inspector(INSPECTOR, &console);
        let weak = Arc::downgrade(&console);
        console.audit_trail.attribute_with(Box::new(move |report| {
            weak.upgrade().map(|console| audit::tenants::of_report(&console, report)).unwrap_or_default()
        }));
        runtime::spawn(runtime::TaskKind::Job("history of the console"), activity::record(Arc::downgrade(&console)));
        console
    }

    /// Lets all consoles show the figures of a node's bookie, which usually has no admin port.
    pub fn show_own_bookie(&self, id: String, samples: Samples) {
        self.own_bookie.get_or_init(|| (id, samples));
    }

    /// Lets bug reports have the settings and the metrics of this process.
    pub fn show_process(&self, process: Process) {
        self.process.get_or_init(|| process);
    }

    fn of(admin: &Admin) -> &Self {
        admin.extension().expect("the console's handlers run only in a listener that has mounted it")
    }
}

impl Inspector for Console {
    fn answer(self: Arc<Self>, question: Question) -> BoxFuture<'static, Result<Bytes, BrokerError>> {
        Box::pin(async move {
            let (gateway, question) = (&self.gateway, &question);
            json_answer(&match question.verb.as_str() {
                "search" => search::step(gateway.broker(), &self.search_turns, question).await?,
                "dead-letters" => dead_letters::list(gateway, &self.search_turns, question).await?,
                "replay" => dead_letters::replay(gateway, &self.replay_turns, question).await?,
                browsing::NEWEST => return json_answer(&browsing::newest(gateway.broker(), question).await?),
                browsing::OUTLINE => return json_answer(&browsing::outline(gateway.broker(), question).await?),
                browsing::READ => return json_answer(&browsing::read(gateway.broker(), question).await?),
                records::READ => {
                    return json_answer(&records::read(gateway.broker(), &self.search_turns, question).await?);
                }
                records::KEYS => {
                    return json_answer(&records::oldest_keys(gateway.broker(), &self.search_turns, question).await?);
                }
                activity::BACKLOGS => activity::own_backlogs(gateway.broker(), question).await?,
                activity::HISTORY => return json_answer(&activity::own_history(&self, question).await?),
                alerts::VERB => return json_answer(&alerts::own_findings(&self.monitor, question).await),
                audit::VERB => return json_answer(&audit::in_memory(&self, question)?),
                bookie_figures::VERB => return json_answer(&bookie_figures::own_page(&self)),
                server_reports::VERB => return json_answer(&server_reports::own(&self)),
                topic_list::VERB => return topic_list::answer(&self, question).await,
                _ => return Err(question.unknown()),
            })
        })
    }
}

impl Extension for Console {
    fn routes(&self) -> Routes {
        Routes::new()
            .nest("/admin/v2/topic-list", topic_list::routes())
            .nest(sql::ROOT, sql::routes())
            .nest("/admin/v2", protocols::routes())
            .nest("/admin/v2/persistent/{tenant}/{namespace}/{topic}", messages::routes())
            .merge(messages::publishing_routes())
            .merge(figures::routes())
            .merge(activity::routes())
            .merge(session::routes())
            .merge(bookie_figures::routes())
            .merge(alerts::routes())
            .merge(audit::routes())
            .merge(recent_log::routes())
            .merge(server_reports::routes())
            .merge(tokens::routes())
    }

    fn before_authentication(&self, admin: &Admin, router: Router) -> Router {
        // The layer that is added last sees a request first.
        resume_sessions(router)
            .layer(middleware::from_fn_with_state(admin.clone(), session::open_id::serve))
            .layer(middleware::from_fn_with_state(admin.clone(), files::serve_files))
    }

    fn after_authentication(&self, admin: &Admin, router: Router) -> Router {
        router.layer(middleware::from_fn_with_state(admin.clone(), restrictions::refuse_changes))
    }

    /// A statement is posted, but only reads. It is logged as a view of messages.
    fn only_reads(&self, request: &Request) -> bool {
        request.uri().path() == sql::ROOT
    }

    fn judge_view(&self, request: &Request) -> Option<Result<(), Refusal>> {
        restrictions::judge_view(&self.settings, request)
    }
}
