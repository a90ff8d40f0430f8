//! Finds the objects that a caller may see, and selects among them. Only the selected queues are asked for their state.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker::api::{NO_TENANT, NamespaceName, Purpose};
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Call, bad_request, off_shard, views};
use crate::definitions::pattern;
use crate::exception::{Code, Exception};
use crate::records::Binding;
use crate::routing::Name;
use crate::vhost::VirtualHost;

/// The number of queues that one request asks at a time.
const CONCURRENCY: usize = 16;

const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 500;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    VirtualHosts,
    Queues,
    Exchanges,
    Bindings,
    Consumers,
}

/// The parameters of a request.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    /// It counts from 1.
    page: Option<usize>,
    page_size: Option<usize>,
    name: String,
    use_regex: bool,
    sort: Option<String>,
    sort_reverse: bool,
    columns: Option<String>,
    disable_stats: bool,
    enable_queue_totals: bool,
}

/// A virtual host, or a queue or an exchange in it. Its bindings or consumers may be what is listed.
enum Object {
    VirtualHost(NamespaceName),
    Declared(Arc<VirtualHost>, Name),
}

impl Kind {
    pub(super) fn named(name: &str) -> Option<Kind> {
        match name {
            "vhosts" => Some(Kind::VirtualHosts),
            "queues" => Some(Kind::Queues),
            "exchanges" => Some(Kind::Exchanges),
            "bindings" => Some(Kind::Bindings),
            "consumers" => Some(Kind::Consumers),
            _ => None,
        }
    }
}

impl Call {
    pub(super) async fn one(
        &self,
        kind: Kind,
        vhost: Option<&str>,
        name: &str,
        selection: &Selection,
    ) -> Result<String, Exception> {
        let namespace = self.namespaces(vhost).await?.pop_first().ok_or_else(not_found)?;
        let object = if kind == Kind::VirtualHosts {
            Object::VirtualHost(namespace)
        } else {
            let name = match (kind, name) {
                (Kind::Queues, _) => Name::Queue(name.to_owned()),
                (_, "amq.default") => Name::Exchange(String::new()),
                _ => Name::Exchange(name.to_owned()),
            };
            let vhost = self.shared.vhost(namespace).await?;
            if !self.may_see(&vhost, &name).await? {
                return Err(not_found());
            }
            Object::Declared(vhost, name)
        };
        self.rows(kind, &object, selection).await?.pop().map(|row| selection.show(row)).ok_or_else(not_found)
    }

    pub(super) async fn list(
        &self,
        kind: Kind,
        vhost: Option<&str>,
        selection: &Selection,
    ) -> Result<String, Exception> {
        let page_size = selection.page_size.unwrap_or(DEFAULT_PAGE_SIZE);
        if selection.page == Some(0) || !(1..=MAX_PAGE_SIZE).contains(&page_size) {
            return Err(bad_request(format!("page must be at least 1, and page_size from 1 to {MAX_PAGE_SIZE}")));
        }
        if selection.sort.as_deref().is_some_and(|field| field != "name") {
            return Err(bad_request("lists can be sorted only by name"));
        }
        let all = self.objects(kind, vhost).await?;
        let total = all.len();
        let mut objects = self.matching(all, selection).await?;
        if selection.sort.is_some() {
            objects.sort_by(|one, other| self.name_of(one).cmp(self.name_of(other)));
        }
        if selection.sort_reverse {
            objects.reverse();
        }
        let Some(page) = selection.page else { return Ok(self.array(kind, &objects, selection).await?.0) };
        let items = objects.chunks(page_size).nth(page - 1).or(objects.is_empty().then_some(&[][..]));
        let (items, count) =
            self.array(kind, items.ok_or_else(|| bad_request("page_out_of_range"))?, selection).await?;
        let head = json!({
            "total_count": total,
            "filtered_count": objects.len(),
            "item_count": count,
            "page": page,
            "page_size": page_size,
            "page_count": objects.len().div_ceil(page_size),
        });
        Ok(format!(r#"{},"items":{items}}}"#, head.to_string().trim_end_matches('}')))
    }

    /// Returns the named virtual host, or those of the default tenant and all others with declarations.
    async fn namespaces(&self, vhost: Option<&str>) -> Result<BTreeSet<NamespaceName>, Exception> {
        let Call { shared, caller } = self;
        if let Some(vhost) = vhost {
            return Ok(BTreeSet::from([shared.admit(caller, vhost).await?.ok_or_else(not_found)?]));
        }
        let mut names = match shared.gateway.broker().namespaces(&shared.settings.tenant).await.map_err(Exception::from)
        {
            Err(error) if error.code == Code::NotFound => Vec::new(),
            names => names?,
        };
        names.extend(shared.stored_vhosts().await?.iter().map(NamespaceName::to_string));
        let mut admitted = BTreeSet::new();
        for name in BTreeSet::from_iter(names) {
            admitted.extend(shared.admit(caller, &name).await?);
        }
        Ok(admitted)
    }

    async fn objects(&self, kind: Kind, vhost: Option<&str>) -> Result<Vec<Object>, Exception> {
        let (namespaces, mut objects) = (self.namespaces(vhost).await?, Vec::new());
        if kind == Kind::VirtualHosts {
            return Ok(namespaces.into_iter().map(Object::VirtualHost).collect());
        }
        for namespace in namespaces {
            let (vhost, mut names) = (self.shared.vhost(namespace).await?, BTreeSet::new());
            if kind != Kind::Exchanges {
                names.extend(vhost.queues().iter().map(|queue| Name::Queue(queue.name.clone())));
            }
            if matches!(kind, Kind::Exchanges | Kind::Bindings) {
                names.extend(vhost.exchange_names().into_iter().chain([String::new()]).map(Name::Exchange));
            }
            for name in names {
                if self.may_see(&vhost, &name).await? {
                    objects.push(Object::Declared(vhost.clone(), name));
                }
            }
        }
        Ok(objects)
    }

    async fn may_see(&self, vhost: &VirtualHost, name: &Name) -> Result<bool, Exception> {
        // Decisions come from a cache, so a long list would otherwise keep the shard to itself.
        tokio::task::coop::consume_budget().await;
        let topic = match name {
            Name::Queue(name) => vhost.queue(name).map(|queue| queue.topic.clone()),
            Name::Exchange(name) if name.is_empty() => return Ok(true),
            Name::Exchange(name) => vhost.topic_of_exchange(name).ok(),
        };
        let Some(topic) = topic else { return Ok(false) };
        Ok(self.shared.may_see(&self.caller, &topic).await?)
    }

    fn name_of<'a>(&self, object: &'a Object) -> &'a str {
        match object {
            Object::VirtualHost(namespace) => self.shared.name_of(namespace),
            Object::Declared(_, Name::Queue(name) | Name::Exchange(name)) => name,
        }
    }

    /// As in RabbitMQ, a part of the name matches, in any case.
    async fn matching(&self, objects: Vec<Object>, selection: &Selection) -> Result<Vec<Object>, Exception> {
        if selection.name.is_empty() || objects.is_empty() {
            return Ok(objects);
        }
        let wanted = if selection.use_regex { selection.name.clone() } else { regex::escape(&selection.name) };
        let named = Vec::from_iter(objects.into_iter().map(|object| (self.name_of(&object).to_owned(), object)));
        off_shard(move || {
            let wanted = pattern(&format!("(?i){wanted}"))?;
            Ok(named
                .into_iter()
                .filter(|(name, _)| wanted.is_match(name.as_bytes()))
                .map(|(_, object)| object)
                .collect())
        })
        .await
    }

    /// Returns a JSON array, and its length.
    async fn array(&self, kind: Kind, objects: &[Object], selection: &Selection) -> Result<(String, usize), Exception> {
        let mut charge = self.shared.gateway.broker().memory().account(NO_TENANT, Purpose::Requests).empty_charge();
        let mut answers = stream::iter(objects).map(|object| self.rows(kind, object, selection)).buffered(CONCURRENCY);
        let (mut text, mut count) = ("[".to_owned(), 0);
        while let Some(rows) = answers.next().await {
            for row in rows? {
                text.extend([if count == 0 { "" } else { "," }, selection.show(row).as_str()]);
                count += 1;
            }
            let charged = charge.try_resize(text.capacity());
            charged.map_err(|why| Code::InternalError.because(format!("ask for one page at a time: {why}")))?;
            tokio::task::coop::consume_budget().await;
        }
        Ok((text + "]", count))
    }

    /// An object that has just been deleted has no rows.
    async fn rows(&self, kind: Kind, object: &Object, selection: &Selection) -> Result<Vec<Value>, Exception> {
        let (vhost, name) = match object {
            Object::VirtualHost(namespace) => return Ok(vec![views::vhost(self.name_of(object), namespace)]),
            Object::Declared(vhost, name) => (vhost, name),
        };
        let host = self.shared.name_of(&vhost.namespace);
        let queue = match name {
            _ if kind == Kind::Bindings => return self.bindings(vhost, name).await,
            Name::Exchange(name) => {
                let spec = vhost.exchange(if name.is_empty() { "amq.direct" } else { name.as_str() });
                return Ok(Vec::from_iter(spec.map(|spec| views::exchange(host, name, &spec))));
            }
            Name::Queue(name) => vhost.queue(name),
        };
        let Some(queue) = queue else { return Ok(Vec::new()) };
        if kind == Kind::Queues && selection.disable_stats && !selection.enable_queue_totals {
            return Ok(vec![views::queue(host, &queue)]);
        }
        // Any other failure fails the request, because an autoscaler would take a missing length for 0.
        let (topic, subscription) = match queue.stats(vhost.broker()).await.map_err(Exception::from) {
            Err(error) if error.code == Code::NotFound => Default::default(),
            stats => stats?,
        };
        Ok(match kind {
            Kind::Consumers => views::consumers(host, &queue, &subscription),
            _ => vec![views::with_stats(views::queue(host, &queue), &topic, &subscription)],
        })
    }

    async fn bindings(&self, vhost: &VirtualHost, destination: &Name) -> Result<Vec<Value>, Exception> {
        let (mut all, mut rows) = (vhost.bindings_to(destination), Vec::new());
        if let Name::Queue(name) = destination {
            all.insert(0, Binding { source: String::new(), key: name.clone(), arguments: Default::default() });
        }
        for binding in all {
            if self.may_see(vhost, &Name::Exchange(binding.source.clone())).await? {
                rows.push(views::binding(self.shared.name_of(&vhost.namespace), destination, binding));
            }
        }
        Ok(rows)
    }
}

impl Selection {
    /// A column such as `message_stats.publish` selects its whole object.
    fn show(&self, mut row: Value) -> String {
        if let (Some(columns), Some(fields)) = (&self.columns, row.as_object_mut()) {
            fields.retain(|name, _| columns.split(',').any(|column| column.split('.').next() == Some(name.as_str())));
        }
        row.to_string()
    }
}

fn not_found() -> Exception {
    Code::NotFound.because("it does not exist, or access to it is refused")
}
