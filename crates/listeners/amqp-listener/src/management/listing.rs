//! Finds the objects that a caller may see, and selects among them. Only the selected queues are asked for their state.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker::api::NamespaceName;
use futures_util::{StreamExt as _, stream};
use pulsar_proto::topic_name::decode_form;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Call, Rows, bad_request, not_found, off_shard, views};
use crate::exception::{Code, Exception};
use crate::inspection::{ChannelView, ConnectionView};
use crate::patterns;
use crate::records::{Binding, BindingId};
use crate::routing::Name;
use crate::vhost::VirtualHost;

/// The number of queues that one request asks at a time.
pub(super) const CONCURRENCY: usize = 16;

const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 500;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    VirtualHosts,
    Queues,
    Exchanges,
    Bindings,
    Consumers,
    Connections,
    Channels,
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
    pub(super) disable_stats: bool,
    enable_queue_totals: bool,
    #[serde(rename = "if-unused")]
    pub(super) if_unused: bool,
    #[serde(rename = "if-empty")]
    pub(super) if_empty: bool,
}

/// A connection, a channel, a virtual host, or a queue or an exchange in one. Its bindings or consumers may be what is listed.
pub(super) enum Object {
    VirtualHost(NamespaceName),
    Declared(Arc<VirtualHost>, Name),
    Connection(Box<ConnectionView>),
    Channel(Arc<ConnectionView>, ChannelView),
}

impl Kind {
    pub(super) fn named(name: &str) -> Option<Kind> {
        match name {
            "vhosts" => Some(Kind::VirtualHosts),
            "queues" => Some(Kind::Queues),
            "exchanges" => Some(Kind::Exchanges),
            "bindings" => Some(Kind::Bindings),
            "consumers" => Some(Kind::Consumers),
            "connections" => Some(Kind::Connections),
            "channels" => Some(Kind::Channels),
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
            objects.sort_by_cached_key(|object| self.name_of(object));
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
    pub(super) async fn namespaces(&self, vhost: Option<&str>) -> Result<BTreeSet<NamespaceName>, Exception> {
        let Call { shared, caller, .. } = self;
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

    pub(super) async fn objects(&self, kind: Kind, vhost: Option<&str>) -> Result<Vec<Object>, Exception> {
        let (namespaces, mut objects) = (self.namespaces(vhost).await?, Vec::new());
        if kind == Kind::VirtualHosts {
            return Ok(namespaces.into_iter().map(Object::VirtualHost).collect());
        }
        if matches!(kind, Kind::Connections | Kind::Channels) {
            let mut all = match kind {
                Kind::Channels => self.shared.list_channels(&self.caller).await?,
                _ => self.shared.list_connections(&self.caller).await?,
            };
            if let Some(wanted) = vhost.and(namespaces.first()) {
                all.retain(|one| self.shared.namespace_of(&one.vhost).as_ref() == Some(wanted));
            }
            all.sort_by(|one, other| one.name.cmp(&other.name));
            return Ok(match kind {
                Kind::Channels => all.into_iter().flat_map(channels_of).collect(),
                _ => all.into_iter().map(|one| Object::Connection(Box::new(one))).collect(),
            });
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

    pub(super) async fn may_see(&self, vhost: &VirtualHost, name: &Name) -> Result<bool, Exception> {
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

    fn name_of(&self, object: &Object) -> String {
        match object {
            Object::VirtualHost(namespace) => self.shared.name_of(namespace),
            Object::Declared(_, Name::Queue(name) | Name::Exchange(name)) => name.clone(),
            Object::Connection(connection) => connection.name.clone(),
            Object::Channel(connection, channel) => views::channel_name(connection, channel),
        }
    }

    /// As in RabbitMQ, a part of the name matches, in any case.
    async fn matching(&self, objects: Vec<Object>, selection: &Selection) -> Result<Vec<Object>, Exception> {
        if selection.name.is_empty() || objects.is_empty() {
            return Ok(objects);
        }
        let wanted = if selection.use_regex { selection.name.clone() } else { regex::escape(&selection.name) };
        let named = Vec::from_iter(objects.into_iter().map(|object| (self.name_of(&object), object)));
        off_shard(move || {
            let wanted = patterns::Pattern::compile(&format!("(?i){wanted}"))?;
            Ok(named.into_iter().filter(|(name, _)| wanted.matches(name)).map(|(_, object)| object).collect())
        })
        .await
    }

    /// Returns a JSON array, and its length.
    async fn array(&self, kind: Kind, objects: &[Object], selection: &Selection) -> Result<(String, usize), Exception> {
        let mut all = Rows::new(self);
        if kind == Kind::Bindings {
            self.add_bindings(objects, None, selection, &mut all).await?;
        } else {
            let mut answers =
                stream::iter(objects).map(|object| self.rows(kind, object, selection)).buffered(CONCURRENCY);
            while let Some(rows) = answers.next().await {
                rows?.into_iter().try_for_each(|row| all.push(&selection.show(row)))?;
                tokio::task::coop::consume_budget().await;
            }
        }
        let count = all.count;
        Ok((all.finish(), count))
    }

    /// An object that has just been deleted has no rows.
    pub(super) async fn rows(
        &self,
        kind: Kind,
        object: &Object,
        selection: &Selection,
    ) -> Result<Vec<Value>, Exception> {
        let (vhost, name) = match object {
            Object::VirtualHost(namespace) => {
                let policies = self.shared.vhost(namespace.clone()).await?.policies();
                return Ok(vec![views::vhost(&self.name_of(object), namespace, &policies.settings)]);
            }
            Object::Declared(vhost, name) => (vhost, name),
            Object::Connection(connection) => return Ok(vec![views::connection(connection)]),
            Object::Channel(connection, channel) => return Ok(vec![views::channel(connection, channel)]),
        };
        let host = &self.shared.name_of(&vhost.namespace);
        let queue = match name {
            Name::Exchange(name) => {
                let spec = vhost.exchange(if name.is_empty() { "amq.direct" } else { name.as_str() });
                let mut view = spec.map(|spec| views::exchange(host, name, &spec));
                if let Some((view, (policy, _))) = view.as_mut().zip(vhost.policies().of_exchange(name)) {
                    view["policy"] = policy.into();
                }
                return Ok(Vec::from_iter(view));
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

    pub(super) async fn connection(&self, name: &str, selection: &Selection) -> Result<String, Exception> {
        let all = self.shared.list_connections(&self.caller).await?;
        Ok(selection.show(views::connection(all.iter().find(|one| one.name == name).ok_or_else(not_found)?)))
    }

    pub(super) async fn channels_of(&self, connection: &str, selection: &Selection) -> Result<String, Exception> {
        let found = self.shared.list_channels(&self.caller).await?.into_iter().find(|one| one.name == connection);
        let channels = Vec::from_iter(channels_of(found.ok_or_else(not_found)?));
        Ok(self.array(Kind::Channels, &channels, selection).await?.0)
    }

    pub(super) async fn channel(&self, name: &str, selection: &Selection) -> Result<String, Exception> {
        let mut all = self.shared.list_channels(&self.caller).await?.into_iter().flat_map(channels_of);
        let found = all.find(|channel| self.name_of(channel) == name).ok_or_else(not_found)?;
        self.rows(Kind::Channels, &found, selection).await?.pop().map(|row| selection.show(row)).ok_or_else(not_found)
    }

    /// Lists the bindings with this source, with this destination, or with both.
    pub(super) async fn list_bindings(
        &self,
        host: &str,
        source: Option<&str>,
        destination: Option<Name>,
    ) -> Result<String, Exception> {
        let (vhost, mut all) = (self.enter(host).await?, Rows::new(self));
        let objects = match destination {
            Some(name) if self.may_see(&vhost, &name).await? => vec![Object::Declared(vhost, name)],
            Some(_) => return Err(not_found()),
            None => self.objects(Kind::Bindings, Some(host)).await?,
        };
        self.add_bindings(&objects, source, &Selection::default(), &mut all).await?;
        Ok(all.finish())
    }

    /// Finds a binding by its `properties_key`. Clients also give the plain key of a binding without arguments.
    pub(super) async fn binding(
        &self,
        vhost: &VirtualHost,
        source: &str,
        destination: &Name,
        key: &str,
    ) -> Result<Arc<Binding>, Exception> {
        if !self.may_see(vhost, destination).await? || !self.may_see(vhost, &Name::Exchange(source.to_owned())).await? {
            return Err(not_found());
        }
        let plain =
            |key: &str| Binding { source: source.to_owned(), key: key.to_owned(), arguments: Default::default() }.id();
        let named = match key.split_once('~') {
            Some(("", "")) => Some(plain("")),
            Some((_, id)) => u128::from_str_radix(id, 16).ok().map(BindingId),
            None => decode_form(key).map(|key| plain(&key)),
        };
        let found = named.into_iter().chain([plain(key)]).find_map(|id| vhost.binding(destination, id));
        found.filter(|binding| binding.source == source).ok_or_else(not_found)
    }

    async fn add_bindings(
        &self,
        destinations: &[Object],
        source: Option<&str>,
        selection: &Selection,
        rows: &mut Rows,
    ) -> Result<(), Exception> {
        for object in destinations {
            let Object::Declared(vhost, destination) = object else { continue };
            let host = self.shared.name_of(&vhost.namespace);
            let mut all = vhost.bindings_to(destination);
            if let Name::Queue(name) = destination {
                all.insert(
                    0,
                    Arc::new(Binding { source: String::new(), key: name.clone(), arguments: Default::default() }),
                );
            }
            for binding in all.iter().filter(|binding| source.is_none_or(|source| binding.source == source)) {
                if self.may_see(vhost, &Name::Exchange(binding.source.clone())).await? {
                    rows.push(&selection.show(views::binding(&host, destination, binding)))?;
                }
            }
        }
        Ok(())
    }
}

fn channels_of(mut connection: ConnectionView) -> impl Iterator<Item = Object> {
    let channels = std::mem::take(&mut connection.channel_views);
    let connection = Arc::new(connection);
    channels.into_iter().map(move |channel| Object::Channel(connection.clone(), channel))
}

impl Selection {
    /// A column such as `message_stats.publish` selects its whole object.
    pub(super) fn show(&self, mut row: Value) -> String {
        if let (Some(columns), Some(fields)) = (&self.columns, row.as_object_mut()) {
            fields.retain(|name, _| columns.split(',').any(|column| column.split('.').next() == Some(name.as_str())));
        }
        row.to_string()
    }
}
