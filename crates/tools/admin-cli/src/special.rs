//! The verbs (subcommands of `hulse admin`) that need code of their own, because they send several requests or
//! post-process the response. The verb table (`verbs/*.txt`) refers to each as `! NAME`.

use std::collections::BTreeMap;
use std::fs;
use std::io::IsTerminal;
use std::path::Path;

use cli_tools::escape_value;
use serde_json::{Value, json};

use crate::command_line::Invocation;
use crate::failure::Failure;
use crate::message;
use crate::print::{self, Format, line};
use crate::request::Request;
use crate::server::{Server, is_missing};
use crate::{scanning, values};

/// The context of a special verb: its arguments, the server and the output.
pub(crate) struct VerbContext<'a, S> {
    pub(crate) invocation: &'a Invocation,
    pub(crate) server: &'a mut S,
    pub(crate) out: &'a mut String,
    pub(crate) format: Format,
}

/// Runs the special verb that the table refers to as `name`.
pub(crate) async fn run<S: Server>(name: &str, context: &mut VerbContext<'_, S>) -> Result<(), Failure> {
    if let Some(verb) = name.strip_prefix("function-") {
        return crate::functions::run(verb, context).await;
    }
    for kind in [function_model::Kind::Source, function_model::Kind::Sink] {
        if let Some(verb) = name.strip_prefix(kind.word()).and_then(|rest| rest.strip_prefix('-')) {
            return crate::connectors::run(kind, verb, context).await;
        }
    }
    match name {
        "lookup" => context.lookup().await,
        "partitioned-lookup" => context.partitioned_lookup().await,
        "delete-topics" => context.delete_topics().await,
        "create-partitioned-topic" => context.create_partitioned_topic().await,
        "skip" => context.skip().await,
        "peek" => context.peek().await,
        "search" => scanning::list(context, scanning::SEARCH).await,
        "dead-letters" => scanning::list(context, scanning::DEAD_LETTERS).await,
        "replay" => scanning::replay(context).await,
        "finalize" => crate::finalizing::finalize(context).await,
        "terminate" => context.terminate().await,
        "partitioned-terminate" => context.partitioned_terminate().await,
        "compaction-status" => context.status("compaction", "Compaction", "compacting").await,
        "offload-status" => context.status("offload", "Offload", "offloading").await,
        "offload" => context.offload().await,
        "create-shadow-topic" => context.create_shadow_topic().await,
        "shadow-source" => context.shadow_source().await,
        "create-namespace" => context.create_namespace().await,
        "offload-threshold" => context.offload_threshold().await,
        "offload-deletion-lag" => context.offload_deletion_lag().await,
        "offload-policies" => context.offload_policies().await,
        "create-tenant" => context.create_tenant().await,
        "update-tenant" => context.update_tenant().await,
        "set-namespace-clusters" => context.set_clusters("/namespaces/{namespace}/replication").await,
        "set-topic-clusters" => context.set_clusters("/{persistent}/replication").await,
        "list-clusters" => context.list_clusters().await,
        "delete-cluster" => context.delete_cluster().await,
        "update-peer-clusters" => context.update_peer_clusters().await,
        "upload-package" => context.upload_package().await,
        "download-package" => context.download_package().await,
        "get-schema" => context.get_schema().await,
        "list-coordinators" => context.list_coordinators().await,
        _ => Err(Failure::Usage(format!("the verb table refers to `{name}`, which is not implemented"))),
    }
}

impl<S: Server> VerbContext<'_, S> {
    pub(crate) async fn get(&mut self, path: &str) -> Result<Value, Failure> {
        self.server.request(Request::get(self.invocation.path(path))).await?.json()
    }

    async fn strings(&mut self, path: &str) -> Result<Vec<String>, Failure> {
        self.server.request(Request::get(self.invocation.path(path))).await?.strings()
    }

    pub(crate) async fn send(
        &mut self,
        method: &'static str,
        path: String,
        body: Option<Value>,
    ) -> Result<Value, Failure> {
        self.server.request(Request::new(method, path, body)).await?.json()
    }

    fn print_line(&mut self, text: &str) {
        line(self.out, text);
    }

    /// Prints a computed value in the requested format. `text` prints it in the format of `pulsar-admin`.
    pub(crate) fn show(&mut self, value: &Value, text: impl FnOnce(&mut String)) {
        match self.format {
            Format::Text => text(self.out),
            format => self.out.push_str(&print::formatted(&value.to_string(), format)),
        }
    }

    /// Skips entries or messages, and says how many messages that were if the server tells.
    async fn skip(&mut self) -> Result<(), Failure> {
        let is_exact = self.invocation.flag("messages");
        let verb = if is_exact { "skipMessages" } else { "skip" };
        let path = self.invocation.path(&format!("/{{topic}}/subscription/{{subscription}}/{verb}/{{count}}"));
        let reply = self.server.request(Request::new("POST", path, None)).await?;
        let told = reply.headers.get("hulse-skipped-messages").and_then(|count| count.to_str().ok()?.parse().ok());
        let messages = if is_exact { reply.json()?["messages"].as_u64() } else { told };
        let asked = self.invocation.values.get("count").and_then(Value::as_u64);
        let text = match messages {
            Some(1) => "Skipped 1 message".to_owned(),
            Some(count) if Some(count) > asked => {
                format!("Skipped {count} messages, because an entry can be a batch. Add --messages to count messages")
            }
            Some(count) => format!("Skipped {count} messages"),
            None => "Skipped the entries. Their messages were not counted, and each can be a batch".to_owned(),
        };
        let is_split = is_exact && reply.json()?["endsInBatchOf"].is_u64();
        self.show(&json!({ "messages": messages, "splitBatch": is_split }), |out| {
            line(out, &text);
            if is_split {
                line(
                    out,
                    "A batch was split. A consumer without batch index acknowledgement cannot acknowledge its rest,",
                );
                line(out, "and gets it again after each reconnection. Once it is processed, skip it with -n 1 alone");
            }
        });
        Ok(())
    }

    /// Sets the replication clusters at `path`, and prints what the server says about removed clusters.
    async fn set_clusters(&mut self, path: &str) -> Result<(), Failure> {
        let request = Request::new("POST", self.invocation.path(path), self.invocation.body("$clusters")?);
        let reply = self.server.request(request).await?;
        for notice in reply.headers.get_all("hulse-notice").iter().filter_map(|notice| notice.to_str().ok()) {
            self.print_line(notice);
        }
        Ok(())
    }

    async fn upload_package(&mut self) -> Result<(), Failure> {
        const FORM: &str = "multipart/form-data; boundary=hulse-7f3c9a51e8b24d06a1c5";
        let (_, boundary) = FORM.split_once('=').expect("FORM contains `=`");
        let file = self.invocation.text("path");
        let content = fs::read(file).map_err(|error| Failure::Usage(format!("cannot read {file}: {error}")))?;
        let delimiter = format!("--{boundary}");
        if content.windows(delimiter.len()).any(|here| here == delimiter.as_bytes()) {
            return Err(Failure::Usage(format!(
                "{file} contains the multipart boundary `{delimiter}` and cannot be uploaded: compress it first"
            )));
        }
        let metadata = r#"{"description":$description,"contact":$contact,"properties":$properties}"#;
        let metadata = self.invocation.body(metadata)?.unwrap_or_default();
        let head = |name, kind| {
            format!("{delimiter}\r\nContent-Disposition: form-data; name=\"{name}\"\r\nContent-Type: {kind}\r\n\r\n")
        };
        let before = format!(
            "{}{metadata}\r\n{}",
            head("metadata", "application/json"),
            head("file", "application/octet-stream")
        );
        let body = [before.as_bytes(), &content, format!("\r\n{delimiter}--\r\n").as_bytes()].concat();
        let path = self.invocation.path("/admin/v3/packages/{package}");
        self.server.request(Request { method: "POST", path, body: Some(body.into()), content_type: FORM }).await?;
        self.print_line(&format!(
            "The package '{}' uploaded from path '{file}' successfully",
            self.invocation.text("package")
        ));
        Ok(())
    }

    async fn download_package(&mut self) -> Result<(), Failure> {
        let file = self.invocation.text("path");
        let content =
            self.server.request(Request::get(self.invocation.path("/admin/v3/packages/{package}"))).await?.body;
        let written =
            Path::new(file).parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(file, content));
        written.map_err(|error| Failure::Failed(format!("cannot write {file}: {error}")))?;
        self.print_line(&format!(
            "The package '{}' downloaded to path '{file}' successfully",
            self.invocation.text("package")
        ));
        Ok(())
    }

    async fn lookup(&mut self) -> Result<(), Failure> {
        let broker = self.get("/lookup/v2/topic/{topic}").await?;
        self.show(&broker_of(&broker).into(), |out| line(out, broker_of(&broker)));
        Ok(())
    }

    async fn partitioned_lookup(&mut self) -> Result<(), Failure> {
        let topic = self.invocation.topic()?;
        let metadata = self.get("/{topic}/partitions").await?;
        let partitions = metadata["partitions"].as_u64().and_then(|count| u32::try_from(count).ok()).unwrap_or(0);
        if partitions == 0 {
            return Err(Failure::Failed(format!("topic {topic} is not partitioned")));
        }
        let mut brokers = Vec::new();
        for partition in (0..partitions).map(|index| topic.partition(index)) {
            let broker = self.send("GET", format!("/lookup/v2/topic/{}", partition.rest_path()), None).await?;
            brokers.push((partition.to_string(), broker_of(&broker).to_owned()));
        }
        if !self.invocation.flag("sort-by-broker") {
            let value = brokers.iter().map(|(topic, broker)| (topic.clone(), broker.clone().into()));
            let value = Value::Object(value.collect());
            self.show(&value, |out| {
                brokers.iter().for_each(|(topic, broker)| line(out, &escape_value(&format!("{topic}    {broker}"))))
            });
            return Ok(());
        }
        let mut by_broker: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (topic, broker) in brokers {
            by_broker.entry(broker).or_default().push(topic);
        }
        let value = json!(by_broker);
        self.show(&value, |out| {
            by_broker
                .iter()
                .for_each(|(broker, topics)| line(out, &escape_value(&format!("{broker}    [{}]", topics.join(", ")))));
        });
        Ok(())
    }

    /// Deletes one topic, the topics listed in a file, or the topics that match a regex. A failure does not stop the
    /// remaining deletions.
    async fn delete_topics(&mut self) -> Result<(), Failure> {
        let given = self.invocation.text("topics").to_owned();
        let topics = match (self.invocation.flag("from-file"), self.invocation.flag("regex")) {
            (true, true) => return Err(Failure::Usage("give either --from-file or -r".to_owned())),
            (true, false) => {
                let text = fs::read_to_string(&given)
                    .map_err(|error| Failure::Usage(format!("cannot read {given}: {error}")))?;
                text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect()
            }
            (false, true) => self.matching(&given).await?,
            (false, false) => vec![given],
        };
        let (mut deleted, mut failed) = (Vec::new(), BTreeMap::new());
        for name in &topics {
            let done = match self.invocation.named(name) {
                Ok(topic) => {
                    let path = format!("/admin/v2/{}?force={}", topic.rest_path(), self.invocation.flag("force"));
                    self.send("DELETE", path, None).await.map(|_| ())
                }
                Err(failure) => Err(failure),
            };
            match done {
                Ok(()) => deleted.push(name),
                Err(failure) if topics.len() == 1 => return Err(failure),
                Err(failure) => drop(failed.insert(name, failure.to_string())),
            }
        }
        if self.format == Format::Json {
            self.show(&json!({"deleted": deleted, "failed": failed}), |_| {});
        } else {
            for (name, reason) in &failed {
                self.print_line(&escape_value(&format!("Failed to delete topic: {name}. Exception: {reason}")));
            }
        }
        if !failed.is_empty() {
            return Err(Failure::Failed(format!("{} of {} topics could not be deleted", failed.len(), topics.len())));
        }
        Ok(())
    }

    /// Returns the topics of the pattern's namespace whose full name matches the pattern.
    async fn matching(&mut self, pattern: &str) -> Result<Vec<String>, Failure> {
        let topic = match pattern.contains('/') {
            true => pulsar_proto::TopicName::parse(pattern).map_err(|error| Failure::Usage(error.to_string()))?,
            false => self.invocation.named(pattern)?,
        };
        let wrong = |error| Failure::Usage(format!("cannot parse the regular expression: {error}"));
        let regex = patterns::Pattern::whole(topic.as_str()).map_err(wrong)?;
        let mut found = Vec::new();
        for domain in ["persistent", "non-persistent"] {
            let path = format!("/admin/v2/{domain}/{}?includeSystemTopic=false", topic.namespace());
            found.extend(self.server.request(Request::get(path)).await?.strings()?);
        }
        Ok(found.into_iter().filter(|name| regex.matches(name)).collect())
    }

    async fn create_partitioned_topic(&mut self) -> Result<(), Failure> {
        let partitions = self.invocation.values.get("partitions").cloned();
        let properties =
            self.invocation.values.get("metadata").filter(|map| map.as_object().is_some_and(|map| !map.is_empty()));
        let mut request = Request::new(
            "PUT",
            self.invocation.path("/{topic}/partitions?createLocalTopicOnly=false"),
            partitions.clone(),
        );
        if let Some(properties) = properties {
            request.body =
                Some(json!({"partitions": partitions, "deleted": false, "properties": properties}).to_string().into());
            request.content_type = "application/vnd.partitioned-topic-metadata+json";
        }
        self.server.request(request).await.map(|_| ())
    }

    async fn peek(&mut self) -> Result<(), Failure> {
        let wanted = self.invocation.values.get("count").and_then(Value::as_u64).unwrap_or(1);
        let with_markers = self.invocation.flag("show-server-marker");
        let is_committed = self.invocation.text("transaction-isolation-level") == "READ_COMMITTED";
        let (mut shown, mut documents) = (0, Vec::new());
        for position in 1.. {
            if shown >= wanted {
                break;
            }
            let path =
                self.invocation.path(&format!("/{{persistent}}/subscription/{{subscription}}/position/{position}"));
            let reply = match self.server.request(Request::get(path)).await {
                Err(failure) if shown > 0 && is_missing(&failure) => break,
                reply => reply?,
            };
            let is_true = |name| reply.headers.get(name).is_some_and(|value| value == "true");
            if is_committed && (is_true("x-pulsar-txn-aborted") || is_true("x-pulsar-txn-uncommitted")) {
                continue;
            }
            for message in message::read(&reply)? {
                if shown >= wanted || (message.is_marker() && !with_markers) {
                    continue;
                }
                if self.format == Format::Json {
                    documents.push(message.json());
                } else {
                    if shown > 0 {
                        self.print_line(&format!("{}\n", "-".repeat(73)));
                    }
                    message.print(self.out, with_markers);
                }
                shown += 1;
            }
        }
        if self.format == Format::Json {
            self.show(&documents.into(), |_| {});
        }
        Ok(())
    }

    async fn terminate(&mut self) -> Result<(), Failure> {
        let id = self.send("POST", self.invocation.path("/{persistent}/terminate"), None).await?;
        self.show(&id, |out| line(out, &format!("Topic successfully terminated at {}", id_text(&id))));
        Ok(())
    }

    async fn partitioned_terminate(&mut self) -> Result<(), Failure> {
        let topic = self.invocation.topic()?;
        let ids = self.send("POST", self.invocation.path("/{persistent}/terminate/partitions"), None).await?;
        self.show(&ids, |out| {
            for (partition, id) in ids.as_object().into_iter().flatten() {
                line(out, &format!("Topic {topic}-partition-{partition} successfully terminated at {}", id_text(id)));
            }
        });
        Ok(())
    }

    /// Prints the status of a background operation on the server (compaction or offload), optionally waiting for it to
    /// finish. `segment` is the last part of the URL path; `what` and `doing` name the operation in the output.
    async fn status(&mut self, segment: &str, what: &str, doing: &str) -> Result<(), Failure> {
        let path = format!("/{{persistent}}/{segment}");
        let mut status = self.get(&path).await?;
        while self.invocation.flag("wait-complete") && status["status"] == "RUNNING" {
            if let Some(progress) = offload_progress(&status).filter(|_| std::io::stderr().is_terminal()) {
                cli_tools::print_error(&progress);
            }
            self.server.pause().await;
            status = self.get(&path).await?;
        }
        let text = match status["status"].as_str().unwrap_or_default() {
            "NOT_RUN" => format!("{what} has not been run for {} since broker startup", self.invocation.topic()?),
            "RUNNING" => match offload_progress(&status) {
                Some(progress) => format!("{what} is currently running\n{progress}"),
                None => format!("{what} is currently running"),
            },
            "SUCCESS" => format!("{what} was a success"),
            _ => {
                self.show(&status, |out| line(out, &format!("Error in {segment}")));
                let reason = status["lastError"].as_str().unwrap_or_default();
                return Err(Failure::Failed(format!("Error {doing}: {reason}")));
            }
        };
        self.show(&status, |out| line(out, &text));
        Ok(())
    }

    /// Triggers an offload. The newest ledgers that fit within the size threshold stay in BookKeeper, and all older
    /// ones are offloaded.
    async fn offload(&mut self) -> Result<(), Failure> {
        let limit = self.invocation.values.get("size-threshold").and_then(Value::as_i64).unwrap_or(0);
        let stats = self.get("/{persistent}/internalStats?metadata=false").await?;
        let topic = self.invocation.topic()?;
        let Some(first_kept) = first_ledger_to_keep(&stats, limit) else {
            self.print_line("Nothing to offload");
            return Ok(());
        };
        let id = json!({"ledgerId": first_kept, "entryId": 0, "partitionIndex": -1});
        self.send("PUT", self.invocation.path("/{persistent}/offload"), Some(id)).await?;
        self.print_line(&format!("Offload triggered for {topic} which keep {limit} bytes on bookkeeper"));
        Ok(())
    }

    async fn create_shadow_topic(&mut self) -> Result<(), Failure> {
        let source = values::topic(self.invocation.text("source")).map_err(Failure::Usage)?;
        let metadata = self.send("GET", format!("/admin/v2/{}/partitions", source.rest_path()), None).await?;
        let mut properties = json!({"PULSAR.SHADOW_SOURCE": source.as_str()});
        if let (Some(all), Some(Value::Object(more))) =
            (properties.as_object_mut(), self.invocation.values.get("properties"))
        {
            all.extend(more.clone());
        }
        let partitions = metadata["partitions"].as_u64().unwrap_or(0);
        if partitions == 0 {
            return self.send("PUT", self.invocation.path("/{topic}"), Some(properties)).await.map(|_| ());
        }
        let body = json!({"partitions": partitions, "deleted": false, "properties": properties});
        let mut request =
            Request::new("PUT", self.invocation.path("/{topic}/partitions?createLocalTopicOnly=false"), Some(body));
        request.content_type = "application/vnd.partitioned-topic-metadata+json";
        self.server.request(request).await.map(|_| ())
    }

    async fn shadow_source(&mut self) -> Result<(), Failure> {
        let properties = self.get("/{persistent}/properties").await?;
        let source = &properties["PULSAR.SHADOW_SOURCE"];
        self.show(source, |out| line(out, &escape_value(source.as_str().unwrap_or("null"))));
        Ok(())
    }

    async fn create_namespace(&mut self) -> Result<(), Failure> {
        let mut policies = json!({});
        match self.invocation.values.get("bundles").and_then(Value::as_i64) {
            Some(0) | None => {}
            Some(count) if count < 0 => return Err(Failure::Usage("there must be at least one bundle".to_owned())),
            Some(count) => policies["bundles"] = json!({"numBundles": count}),
        }
        if let Some(clusters) = self.invocation.values.get("clusters") {
            policies["replication_clusters"] = clusters.clone();
        }
        self.send("PUT", self.invocation.path("/namespaces/{namespace}"), Some(policies)).await.map(|_| ())
    }

    async fn offload_threshold(&mut self) -> Result<(), Failure> {
        let bytes = self.get("/namespaces/{namespace}/offloadThreshold").await?;
        let seconds = self.get("/namespaces/{namespace}/offloadThresholdInSeconds").await?;
        let value = json!({"offloadThresholdInBytes": bytes, "offloadThresholdInSeconds": seconds});
        self.show(&value, |out| {
            line(out, &format!("offloadThresholdInBytes: {bytes}\noffloadThresholdInSeconds: {seconds}"));
        });
        Ok(())
    }

    async fn offload_deletion_lag(&mut self) -> Result<(), Failure> {
        let lag = self.get("/namespaces/{namespace}/offloadDeletionLagMs").await?;
        self.show(&lag, |out| match lag.as_i64() {
            Some(millis) => line(out, &format!("{} minute(s)", millis / 60_000)),
            None => line(out, "Unset for namespace. Defaulting to broker setting."),
        });
        Ok(())
    }

    /// Sets offload policies. Values are also sent under the driver-specific field names (S3, GCS), because older
    /// brokers know only those.
    async fn offload_policies(&mut self) -> Result<(), Failure> {
        let values = &self.invocation.values;
        let mut policies = json!({
            "managedLedgerOffloadDriver": values["driver"],
            "managedLedgerOffloadedReadPriority": values["offloadedReadPriority"],
        });
        for (name, option) in [
            ("managedLedgerOffloadThresholdInBytes", "offloadAfterThreshold"),
            ("managedLedgerOffloadThresholdInSeconds", "offloadAfterThresholdInSeconds"),
            ("managedLedgerOffloadDeletionLagInMillis", "offloadAfterElapsed"),
        ] {
            if let Some(value) = values.get(option) {
                policies[name] = value.clone();
            }
        }
        let driver_prefix = match self.invocation.text("driver") {
            "S3" | "aws-s3" if !values.contains_key("region") && !values.contains_key("endpoint") => {
                return Err(Failure::Usage("S3 needs --region or --endpoint".to_owned()));
            }
            "S3" | "aws-s3" => "s3M",
            "google-cloud-storage" => "gcsM",
            _ => "",
        };
        for (name, option) in [
            ("Region", "region"),
            ("Bucket", "bucket"),
            ("ServiceEndpoint", "endpoint"),
            ("MaxBlockSizeInBytes", "maxBlockSize"),
            ("ReadBufferSizeInBytes", "readBufferSize"),
            ("CredentialId", "aws-id"),
            ("CredentialSecret", "aws-secret"),
            ("Role", "s3-role"),
            ("RoleSessionName", "s3-role-session-name"),
        ] {
            let Some(value) = values.get(option) else { continue };
            let is_s3_only = name.starts_with("Credential") || name.starts_with("Role");
            if !is_s3_only {
                policies[format!("managedLedgerOffload{name}")] = value.clone();
            }
            if driver_prefix == "s3M" || (driver_prefix == "gcsM" && !is_s3_only && name != "ServiceEndpoint") {
                policies[format!("{driver_prefix}anagedLedgerOffload{name}")] = value.clone();
            }
        }
        let path = match values.contains_key("namespace") {
            true => "/namespaces/{namespace}/offloadPolicies",
            false => "/{persistent}/offloadPolicies?isGlobal={global}",
        };
        self.send("POST", self.invocation.path(path), Some(policies)).await.map(|_| ())
    }

    async fn create_tenant(&mut self) -> Result<(), Failure> {
        let clusters = match self.invocation.values.get("allowed-clusters") {
            Some(clusters) if *clusters != json!([]) => clusters.clone(),
            _ => self.get("/clusters").await?,
        };
        let roles = self.invocation.values.get("admin-roles").cloned().unwrap_or_else(|| json!([]));
        let tenant = json!({"adminRoles": roles, "allowedClusters": clusters});
        self.send("PUT", self.invocation.path("/tenants/{tenant}"), Some(tenant)).await.map(|_| ())
    }

    async fn update_tenant(&mut self) -> Result<(), Failure> {
        let (roles, clusters) =
            (self.invocation.values.get("admin-roles"), self.invocation.values.get("allowed-clusters"));
        let (roles, clusters) = match (roles, clusters) {
            (Some(roles), Some(clusters)) => (roles.clone(), clusters.clone()),
            (roles, clusters) => {
                let current = self.get("/tenants/{tenant}").await?;
                let or = |given: Option<&Value>, field: &str| given.cloned().unwrap_or_else(|| current[field].clone());
                (or(roles, "adminRoles"), or(clusters, "allowedClusters"))
            }
        };
        let tenant = json!({"adminRoles": roles, "allowedClusters": clusters});
        self.send("POST", self.invocation.path("/tenants/{tenant}"), Some(tenant)).await.map(|_| ())
    }

    async fn list_clusters(&mut self) -> Result<(), Failure> {
        let clusters = self.strings("/clusters").await?;
        let current = match self.invocation.flag("current") {
            true => self.get("/brokers/configuration/runtime").await?["clusterName"].as_str().map(str::to_owned),
            false => None,
        };
        self.show(&json!(clusters), |out| {
            for cluster in &clusters {
                let mark = if Some(cluster) == current.as_ref() { "(*)" } else { "" };
                line(out, &format!("{}{mark}", escape_value(cluster)));
            }
        });
        Ok(())
    }

    async fn delete_cluster(&mut self) -> Result<(), Failure> {
        if self.invocation.flag("all") {
            for tenant in self.strings("/tenants").await? {
                self.send("DELETE", format!("/admin/v2/tenants/{}?force=true", http_client::escaped(&tenant)), None)
                    .await?;
            }
        }
        self.send("DELETE", self.invocation.path("/clusters/{cluster}"), None).await.map(|_| ())
    }

    async fn update_peer_clusters(&mut self) -> Result<(), Failure> {
        let peers = self.invocation.values.get("peer-clusters").filter(|peers| **peers != json!([])).cloned();
        self.send("POST", self.invocation.path("/clusters/{cluster}/peers"), peers).await.map(|_| ())
    }

    async fn get_schema(&mut self) -> Result<(), Failure> {
        let version = self.invocation.values.get("version").and_then(Value::as_i64);
        if self.invocation.flag("all-version") {
            if version.is_some() {
                return Err(Failure::Usage("give either --version or --all-version".to_owned()));
            }
            let all = self.get("/schemas/{schema-topic}/schemas").await?;
            let all: Vec<Value> = all["getSchemaResponses"].as_array().into_iter().flatten().map(schema).collect();
            self.show(&json!(all), |out| {
                all.iter().for_each(|schema| out.push_str(&print::formatted(&schema.to_string(), Format::Json)));
            });
            return Ok(());
        }
        let path = if version.is_some() {
            "/schemas/{schema-topic}/schema/{version}"
        } else {
            "/schemas/{schema-topic}/schema"
        };
        let answer = self.get(path).await?;
        let schema = schema(&answer);
        let shown =
            if version.is_some() { schema } else { json!({"version": answer["version"], "schemaInfo": schema}) };
        let format = if self.format == Format::Text { Format::Json } else { self.format };
        self.out.push_str(&print::formatted(&shown.to_string(), format));
        Ok(())
    }

    async fn list_coordinators(&mut self) -> Result<(), Failure> {
        let coordinators = self.get("/admin/v3/transactions/coordinators").await?;
        self.show(&coordinators, |out| {
            for coordinator in coordinators.as_array().into_iter().flatten() {
                line(
                    out,
                    &format!("{}    {}", coordinator["id"], coordinator["brokerServiceUrl"].as_str().unwrap_or("null")),
                );
            }
        });
        Ok(())
    }
}

/// Returns the broker's plaintext URL from a lookup response, or its TLS URL if there is none.
fn broker_of(lookup: &Value) -> &str {
    let url = |name: &str| lookup[name].as_str().filter(|url| !url.is_empty());
    url("brokerUrl").or(url("brokerUrlTls")).unwrap_or("null")
}

/// Formats a message id as `LEDGER:ENTRY:PARTITION`.
fn id_text(id: &Value) -> String {
    format!("{}:{}:{}", id["ledgerId"], id["entryId"], id["partitionIndex"])
}

/// Converts a schema response to the form that clients use. The schema text is embedded as JSON if it is valid JSON.
fn schema(answer: &Value) -> Value {
    let text = answer["data"].as_str().unwrap_or_default();
    let text = serde_json::from_str(text).unwrap_or_else(|_| Value::from(text));
    json!({"type": answer["type"], "schema": text, "properties": answer["properties"]})
}

/// Describes how far an offload has come, if the server says so.
fn offload_progress(status: &Value) -> Option<String> {
    let number = |name: &str| status["progress"][name].as_u64();
    let [done, total] = [number("bytesDone")?, number("bytes")?].map(crate::verify::megabytes);
    Some(format!("{} of {} ledgers, {done} of {total}", number("ledgersDone")?, number("ledgers")?))
}

/// Returns the id before which ledgers must be offloaded so that at most `limit_bytes` stay, if any must. `stats` are a
/// topic's internal statistics.
fn first_ledger_to_keep(stats: &Value, limit_bytes: i64) -> Option<i64> {
    let (last, earlier) = stats["ledgers"].as_array()?.split_last()?;
    let mut first_kept = last["ledgerId"].as_i64()?;
    let mut kept_bytes = stats["currentLedgerSize"].as_i64().unwrap_or(0);
    // An open ledger is listed without entries. It stays, as does the last ledger of a terminated topic.
    if last["entries"].as_i64() > Some(0) && stats["state"] != "Terminated" {
        kept_bytes = last["size"].as_i64().unwrap_or(0);
        if kept_bytes > limit_bytes {
            return Some(first_kept + 1);
        }
    }
    for ledger in earlier.iter().rev() {
        kept_bytes += ledger["size"].as_i64().unwrap_or(0);
        if kept_bytes > limit_bytes {
            return Some(first_kept);
        }
        first_kept = ledger["ledgerId"].as_i64()?;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_ledgers_beyond_the_limit_are_offloaded() {
        let closed = |id: i64| json!({"ledgerId": id, "entries": 1, "size": 10});
        let open = json!({"ledgerId": 9, "entries": 0, "size": 0});
        let written = json!({"ledgers": [closed(3), closed(5), open], "currentLedgerSize": 10});
        let idle = json!({"ledgers": [closed(3), closed(5)]});
        let terminated = json!({"ledgers": [closed(3), closed(5)], "state": "Terminated"});
        for (stats, limit_bytes, expected) in [
            (&written, 0, Some(9)),
            (&written, 20, Some(5)),
            (&written, 30, None),
            (&idle, 0, Some(6)),
            (&idle, 10, Some(5)),
            (&idle, 20, None),
            (&terminated, 0, Some(5)),
            (&json!({"ledgers": []}), 0, None),
        ] {
            assert_eq!(first_ledger_to_keep(stats, limit_bytes), expected, "{stats} {limit_bytes}");
        }
    }
}
