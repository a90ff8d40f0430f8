//! The sink against the actions of a table's owner. The tests drive it as `connector` does, but with rows for records.

mod expiry;
mod mock;

use connector::values::change::{self, Table as SourceTable};
use connector::values::{Times, Value as Typed, hex};
use connector::{AppendingSink, Bytes, Config, Datum, Value, json};
use parquet::file::reader::{FileReader as _, SerializedFileReader};

use self::mock::{Mock, Staging};
use crate::avro::Reader;
use crate::cell::Conversion;
use crate::row::Row;
use crate::sink::{IcebergSink, SINK};
use crate::untyped;

const JSON: Conversion = Conversion { has_base64_bytes: true, truncates_nanos: false };
const POSITIONS: &str = "hulse.positions.public/default/test";

struct Lake {
    mock: Mock,
    sink: IcebergSink,
}

impl Lake {
    fn new(more: Value) -> Self {
        let mock = Mock::start();
        let mut configs = json!({
            "tableName": "lake.t", "catalogUri": mock.url, "bucket": "b", "endpoint": mock.url,
            "accessKeyId": "key", "secretAccessKey": "secret",
        });
        configs.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let mut sink = IcebergSink::new(&Config::for_test(&SINK, configs).unwrap()).unwrap();
        sink.connect().unwrap();
        Lake { mock, sink }
    }

    /// Creates the table `t` as its owner. Columns count from 1, and `partitions` are their ids with transforms.
    fn with_table(self, columns: &[(&str, Value)], partitions: &[(i32, &str)]) -> Self {
        let column =
            |(id, (name, of)): (i32, &(&str, Value))| json!({"id": id, "name": name, "required": false, "type": of});
        let partition = |(id, (source, transform)): (i32, &(i32, &str))| json!({"field-id": id, "source-id": source, "name": format!("p{id}"), "transform": transform});
        let table = mock::new_table(&json!({
            "name": "t",
            "schema": {"schema-id": 0, "fields": (1..).zip(columns).map(column).collect::<Value>()},
            "partition-spec": {"spec-id": 0, "fields": (1000..).zip(partitions).map(partition).collect::<Value>()},
        }));
        self.mock.state().tables.insert("t".into(), table);
        self
    }

    fn numbered() -> Self {
        Lake::new(json!({})).with_table(&[("n", "long".into())], &[])
    }

    fn change(&self, action: impl FnOnce(&mut Value)) {
        action(self.mock.state().tables.get_mut("t").unwrap());
    }

    /// Begins a commit with payloads whose entry ids count from `first`, and returns why some are rejected.
    async fn append(&mut self, first: i64, payloads: &[&str]) -> Vec<String> {
        self.sink.begin().await.unwrap();
        let mut rejections = Vec::new();
        for (entry, payload) in (first..).zip(payloads) {
            if self.sink.positions(&[]).await.unwrap().unwrap().admit("in", (1, entry, -1), 1).unwrap() {
                let (writer, shared) = self.sink.writer("lake.t").await.unwrap();
                let datum = Datum::raw(payload.to_string());
                rejections.extend(match untyped::row(payload.as_bytes(), writer.columns(), || datum.row()) {
                    Ok(row) => writer.push(shared, row, JSON).await.unwrap().err(),
                    Err(bad) => Some(bad.0),
                });
            }
        }
        rejections
    }

    async fn send(&mut self, first: i64, payloads: &[&str]) -> Vec<String> {
        let rejections = self.append(first, payloads).await;
        assert_eq!(self.sink.commit().await, Ok(true));
        rejections
    }

    async fn send_numbers(&mut self, numbers: std::ops::RangeInclusive<i64>) {
        let payloads: Vec<_> = numbers.clone().map(|n| json!({"n": n}).to_string()).collect();
        assert!(self.send(*numbers.start(), &payloads.iter().map(String::as_str).collect::<Vec<_>>()).await.is_empty());
    }

    /// Returns how often the sink has asked for the current snapshots, and for all. A commit loads the table twice.
    async fn loads_in_three_commits(&mut self, first: i64) -> [usize; 2] {
        self.mock.state().loads.clear();
        for n in first..first + 3 {
            self.send_numbers(1..=n).await;
        }
        ["snapshots=refs", "snapshots=all"].map(|query| self.mock.state().loads.get(query).copied().unwrap_or(0))
    }

    fn avro(&self, location: &Value) -> Vec<Value> {
        let (file, mut all) = (self.mock.state().objects[location.as_str().unwrap()].clone(), Vec::new());
        let outcome = Reader::new(&file).unwrap().read(|fields| {
            all.push(serde_json::from_str(&Typed::Record(fields).to_json(Times::Text)).unwrap());
            Ok(())
        });
        outcome.map(|()| all).unwrap()
    }

    fn manifests(&self, table: &str) -> Vec<Value> {
        let table = self.mock.state().tables[table].clone();
        let mut snapshots = table["snapshots"].as_array().unwrap().iter();
        let current = snapshots.find(|one| one["snapshot-id"] == table["current-snapshot-id"]);
        current.map_or_else(Vec::new, |current| self.avro(&current["manifest-list"]))
    }

    fn entries(&self, table: &str) -> Vec<Value> {
        self.manifests(table).iter().flat_map(|manifest| self.avro(&manifest["manifest_path"])).collect()
    }

    /// Returns some columns of the table's rows as text, in alphabetical order.
    fn rows(&self, table: &str, columns: &[&str]) -> Vec<String> {
        let mut rows = Vec::new();
        for entry in self.entries(table) {
            let file = self.mock.state().objects[entry["data_file"]["file_path"].as_str().unwrap()].clone();
            let reader = SerializedFileReader::new(Bytes::from(file)).unwrap();
            for row in reader.get_row_iter(None).unwrap().map(Result::unwrap) {
                let cell = |name: &&str| match row.get_column_iter().find(|(other, _)| other == name) {
                    Some((_, parquet::record::Field::TimestampMicros(micros))) => micros.to_string(),
                    Some((_, value)) => value.to_string(),
                    None => "null".into(),
                };
                rows.push(columns.iter().map(cell).collect::<Vec<_>>().join(" "));
            }
        }
        rows.sort();
        rows
    }

    fn count_objects(&self, ending: &str) -> usize {
        self.mock.state().objects.keys().filter(|location| location.ends_with(ending)).count()
    }

    /// Makes the snapshot with this index the current one.
    fn roll_back(&self, index: usize) {
        self.change(|table| table["current-snapshot-id"] = table["snapshots"][index]["snapshot-id"].clone());
    }
}

fn bytes(base64: &Value) -> String {
    let value = connector::values::Type::Bytes.parse(base64.as_str().unwrap().into());
    let Some(Typed::Bytes(bytes)) = value else { panic!("{base64} is not Base64") };
    hex::encode(&bytes)
}

#[tokio::test]
async fn plain_json_fills_its_columns_or_is_rejected() {
    let mut lake = Lake::new(json!({})).with_table(&[("amount", "long".into()), ("at", "timestamptz".into())], &[]);
    let payloads = [
        r#"{"amount":1,"at":"2026-01-01T02:00:00+02:00"}"#,
        r#"{"amount":2,"at":1767225600000}"#,
        r#"{"amount":"3"}"#,
        r#"{"amount":4,"new":1}"#,
        "a line",
        r#"{"amount":"ten"}"#,
        r#"{"amount":1.5}"#,
        r#"{"amount":1,"at":1767225600}"#,
        r#"{"amount":1"#,
        r#"[{"amount":1}]"#,
    ];
    assert_eq!(lake.send(0, &payloads).await.len(), 5);
    let expected = [
        "1 1767225600000000 null",
        "2 1767225600000000 null",
        "3 null null",
        r#"4 null "{"amount":4,"new":1}""#,
        r#"null null "a line""#,
    ];
    assert_eq!(lake.rows("t", &["amount", "at", "__text__"]), expected);
}

#[tokio::test]
async fn a_replay_restores_what_a_rollback_has_removed_also_after_newer_messages() {
    let mut lake = Lake::numbered();
    for n in 1..=3 {
        lake.send_numbers(n..=n).await;
    }
    lake.roll_back(0);
    lake.send_numbers(4..=4).await;
    assert_eq!(lake.rows("t", &["n"]), ["1", "4"]);
    for _ in 0..2 {
        lake.send_numbers(1..=4).await;
        assert_eq!(lake.rows("t", &["n"]), ["1", "2", "3", "4"]);
    }
}

#[tokio::test]
async fn a_confirmed_commit_that_the_catalog_loses_stops_the_sink() {
    for earlier_commits in 0..2 {
        let mut lake = Lake::numbered();
        for n in 0..earlier_commits {
            lake.send_numbers(n..=n).await;
        }
        let mut replaced = lake.mock.state().tables["t"].clone();
        lake.send_numbers(1..=1).await;
        assert_eq!(lake.sink.verify().await, Ok(()));
        // Another commit on the same parent has taken the sequence number.
        replaced["last-sequence-number"] = (earlier_commits + 1).into();
        lake.change(|table| *table = replaced);
        for outcome in [lake.sink.verify().await, lake.sink.begin().await, lake.sink.begin().await] {
            assert!(outcome.unwrap_err().to_string().contains("messages of in and then lost it"));
        }
    }
}

#[tokio::test]
async fn positions_that_the_owner_removes_are_no_lost_commit() {
    let mut lake = Lake::numbered();
    lake.send_numbers(1..=2).await;
    lake.change(|table| drop(table["properties"].as_object_mut().unwrap().remove(POSITIONS)));
    lake.send_numbers(1..=1).await;
    assert_eq!(lake.sink.verify().await, Ok(()));
    assert_eq!(lake.rows("t", &["n"]), ["1", "1", "2"]);
}

#[tokio::test]
async fn rows_land_in_a_table_with_statistics_for_which_the_catalog_sends_only_all_snapshots() {
    let mut lake = Lake::numbered();
    lake.send_numbers(1..=1).await;
    lake.change(|table| table["statistics"] = json!([{"snapshot-id": table["current-snapshot-id"]}]));
    assert_eq!(lake.loads_in_three_commits(2).await, [1, 6]);
    lake.change(|table| table["statistics"] = json!([]));
    assert_eq!(lake.loads_in_three_commits(5).await, [5, 1]);
    assert_eq!(lake.rows("t", &["n"]), ["1", "2", "3", "4", "5", "6", "7"]);
}

#[tokio::test]
async fn a_rollback_during_a_replay_loses_nothing() {
    let mut lake = Lake::numbered();
    lake.send_numbers(1..=1).await;
    lake.send_numbers(2..=5).await;
    lake.roll_back(0);
    lake.send_numbers(1..=2).await;
    lake.send_numbers(3..=3).await;
    lake.roll_back(2);
    lake.send_numbers(4..=5).await;
    lake.send_numbers(1..=5).await;
    assert_eq!(lake.rows("t", &["n"]), ["1", "2", "3", "4", "5"]);
}

#[tokio::test]
async fn a_rollback_to_a_snapshot_without_positions_stops_the_sink_until_the_owner_decides() {
    let mut lake = Lake::numbered();
    for n in 1..=2 {
        lake.send_numbers(n..=n).await;
    }
    lake.roll_back(0);
    lake.change(|table| table["snapshots"][0]["summary"] = json!({}));
    assert!(lake.sink.begin().await.unwrap_err().to_string().contains(POSITIONS));
    lake.change(|table| _ = table["properties"].as_object_mut().unwrap().remove(POSITIONS));
    lake.send_numbers(2..=3).await;
    assert_eq!(lake.rows("t", &["n"]), ["1", "2", "3"]);
}

#[tokio::test]
async fn the_successor_of_a_renamed_table_has_another_location() {
    for (configs, usual) in [(json!({}), "s3://b/lake/t"), (json!({"pathPrefix": "p"}), "s3://b/p/lake/t")] {
        let mut lake = Lake::new(configs);
        lake.send_numbers(1..=1).await;
        let former = lake.mock.state().tables.remove("t").unwrap();
        lake.send_numbers(2..=2).await;
        assert_eq!(former["location"], usual);
        assert!(lake.mock.state().tables["t"]["location"].as_str().unwrap().starts_with(&format!("{usual}-")));
    }
}

#[tokio::test]
async fn a_catalog_that_cannot_stage_a_table_shares_no_location_either() {
    for staging in [Staging::Refuses, Staging::Creates] {
        let mut lake = Lake::new(json!({}));
        lake.mock.state().staging = staging;
        lake.mock.state().keeps_locations = true;
        lake.send_numbers(1..=1).await;
        assert_eq!(lake.mock.state().tables.remove("t").unwrap()["location"], "s3://b/lake/t");

        lake.sink.begin().await.unwrap();
        lake.sink.positions(&[]).await.unwrap().unwrap().admit("in", (1, 2, -1), 1).unwrap();
        assert!(lake.sink.commit().await.unwrap_err().to_string().contains("another table may have files"));
        lake.mock.state().keeps_locations = false;
        lake.send_numbers(2..=2).await;
        let file = lake.entries("t")[0]["data_file"]["file_path"].clone();
        assert!(file.as_str().unwrap().starts_with("s3://b/lake/t-"), "{file}");
    }
}

#[tokio::test]
async fn a_refused_commit_keeps_one_copy_and_commits_no_file_that_was_removed() {
    let mut lake = Lake::numbered();
    for n in 1..=2 {
        lake.mock.state().refused = Some("t".into());
        lake.append(n, &[r#"{"n":1}"#]).await;
        for _ in 0..3 {
            assert!(lake.sink.commit().await.is_err() && lake.sink.can_commit_again());
        }
        assert_eq!([".parquet", ".avro"].map(|ending| lake.count_objects(ending) as i64), [n, 2 * n]);
        lake.mock.state().refused = None;
        if n == 1 {
            assert_eq!((lake.sink.commit().await, lake.rows("t", &["n"])), (Ok(true), vec!["1".into()]));
        }
    }
    lake.mock.state().objects.retain(|location, _| !location.ends_with(".parquet"));
    assert!(lake.sink.commit().await.is_err() && !lake.sink.can_commit_again());
    assert_eq!(lake.entries("t").len(), 1);
}

#[tokio::test]
async fn merged_manifests_keep_sequence_numbers_and_row_ids() {
    let mut lake = Lake::new(json!({})).with_table(&[("n", "long".into())], &[(1, "identity")]);
    lake.change(|table| {
        table["properties"]["commit.manifest.min-count-to-merge"] = "4".into();
        table["format-version"] = 3.into();
    });
    let mut expected = Vec::new();
    for n in 1..=8 {
        let row_id = lake.mock.state().tables["t"]["next-row-id"].clone();
        lake.send_numbers(n..=n).await;
        expected.push(json!([n, n, lake.mock.state().tables["t"]["current-snapshot-id"], row_id]));
        assert!(lake.manifests("t").len() < 4);
    }
    let mut found = Vec::new();
    for manifest in lake.manifests("t") {
        let entries = lake.avro(&manifest["manifest_path"]);
        let partition = |entry: &Value| entry["data_file"]["partition"]["p1000"].as_i64().unwrap();
        let lowest = entries.iter().map(partition).min().unwrap();
        assert_eq!(bytes(&manifest["partitions"][0]["lower_bound"]), hex::encode(&lowest.to_le_bytes()));
        assert_eq!(manifest["min_sequence_number"], lowest);
        for entry in &entries {
            let is_new = entry["status"] == 1;
            let [numbers, row_ids] = if is_new { [&manifest, &manifest] } else { [entry, &entry["data_file"]] };
            found.push(json!([
                partition(entry),
                numbers["sequence_number"],
                entry["snapshot_id"],
                row_ids["first_row_id"]
            ]));
        }
    }
    found.sort_by_key(|one| one[0].as_i64());
    assert_eq!(found, expected);
}

#[tokio::test]
async fn manifests_stay_if_merging_is_off_or_one_cannot_be_read() {
    let mut lake = Lake::numbered();
    let properties = json!({"commit.manifest.min-count-to-merge": "2", "commit.manifest-merge.enabled": "false"});
    lake.change(|table| table["properties"] = properties);
    for n in 1..=3 {
        lake.send_numbers(n..=n).await;
    }
    let damaged = lake.manifests("t")[2]["manifest_path"].clone();
    lake.mock.state().objects.get_mut(damaged.as_str().unwrap()).unwrap().pop();
    lake.change(|table| table["properties"]["commit.manifest-merge.enabled"] = "true".into());
    for (n, manifests) in [(4, 4), (5, 3)] {
        lake.send_numbers(n..=n).await;
        assert_eq!(
            (lake.manifests("t").len(), &lake.manifests("t")[manifests - 1]["manifest_path"]),
            (manifests, &damaged)
        );
    }
}

#[tokio::test]
async fn rows_land_in_the_partitions_and_columns_that_the_owner_has_made() {
    let inner = json!({"type": "struct", "fields": [{"id": 9, "name": "id", "required": false, "type": "int"}]});
    let columns = [("region", "string".into()), ("in", inner), ("secret", "string".into()), ("v", "variant".into())];
    let mut lake = Lake::new(json!({})).with_table(&columns, &[(1, "identity"), (9, "bucket[10]"), (7, "void")]);
    lake.change(|table| {
        table["properties"]["write.metadata.metrics.column.secret"] = "counts".into();
        table["schemas"][0]["fields"][0]["write-default"] = "b".into();
    });
    let payloads = [r#"{"Region":"a","IN":{"Id":34},"secret":"s"}"#, r#"{"in":null,"secret":"s"}"#];
    assert!(lake.send(0, &payloads).await.is_empty());
    assert_eq!(lake.rows("t", &["region", "in", "__text__"]), [r#""a" {id: 34} null"#, r#""b" null null"#]);
    let describe = |entry: &Value| {
        let bounds = entry["data_file"]["upper_bounds"].as_array().unwrap().iter();
        let bounds: Vec<_> = bounds.map(|pair| json!([pair["key"], bytes(&pair["value"])])).collect();
        json!([entry["data_file"]["partition"], bounds])
    };
    let expected = json!([
        [{"p1000": "a", "p1001": 9, "p1002": null}, [[1, "61"], [9, "22000000"]]],
        [{"p1000": "b", "p1001": null, "p1002": null}, [[1, "62"]]],
    ]);
    assert_eq!(lake.entries("t").iter().map(describe).collect::<Value>(), expected);
}

#[tokio::test]
async fn each_source_table_gets_its_changes_once_although_only_some_tables_commit() {
    let mut lake = Lake::new(json!({"tableName": "lake.*"}));
    let events = [("A", "c"), ("../b", "c"), ("a", "u")];
    for refused in [Some("a"), None] {
        lake.mock.state().refused = refused.map(Into::into);
        lake.sink.begin().await.unwrap();
        for (entry, (table, operation)) in (9..).zip(events) {
            let columns = [["id", "int(32)"]];
            let types =
                json!({"version": 1, "envelope": "debezium", "schema": "s", "table": table, "columns": columns});
            let (types, id) = (types.to_string(), (7, entry, -1));
            let properties = [(change::TYPES.to_owned(), types.clone())];
            if lake.sink.positions(&properties).await.unwrap().unwrap().admit("in", id, 1).unwrap() {
                let payload = json!({"source": {}, "op": operation, "after": {"id": 1}}).to_string();
                let source = SourceTable::parse(&types).unwrap();
                let row = Row::of_change(source.change(payload.as_bytes(), None).unwrap().unwrap(), Some(&types), id);
                let table = lake.sink.table_for(Some(&source)).unwrap();
                let (writer, shared) = lake.sink.writer(&table).await.unwrap();
                writer.push(shared, row, JSON).await.unwrap().unwrap();
            }
        }
        assert_eq!(lake.sink.commit().await.is_ok(), refused.is_none());
        assert_eq!(lake.rows("___b", &["id", "__source_table__"]), [r#"1 "s.../b""#]);
    }
    let rows = lake.rows("a", &["__operation__", "__order__"]);
    let rows: Vec<_> = rows.iter().map(|row| row.trim_end_matches('.')).collect();
    assert_eq!(rows, [r#""insert" 70000000000090000000"#, r#""update" 70000000000110000000"#]);
    assert!(lake.sink.positions(&[]).await.unwrap().is_none());
}

#[tokio::test]
async fn vended_credentials_are_renewed_before_files_are_written() {
    let lake = Lake::new(json!({"accessKeyId": null, "secretAccessKey": null}));
    let mut lake = lake.with_table(&[("n", "long".into())], &[]);
    assert!(lake.sink.begin().await.unwrap_err().to_string().contains("has vended no credentials"));
    lake.mock.state().vended = Some("first".into());
    lake.append(1, &[r#"{"n":1}"#]).await;
    lake.mock.state().vended = Some("second".into());
    assert_eq!((lake.sink.commit().await, lake.rows("t", &["n"])), (Ok(true), vec!["1".into()]));
}

#[tokio::test]
async fn requests_to_the_catalog_are_signed_for_its_service() {
    let mut lake = Lake::new(json!({"catalogSigningName": "glue", "region": "eu-west-1"}));
    lake.mock.state().required = "/eu-west-1/glue/aws4_request".into();
    lake.send_numbers(1..=1).await;
    assert_eq!(lake.entries("t").len(), 1);
}
