//! The sink `mongo`. Every write is an upsert or a deletion by `_id`, so it can be repeated.

use connector::{
    Batching, Config, Connector, Datum, Error, Key, Reads, Record, Rejection, Role, Sink, Value, async_trait,
};
use mongodb::Database;
use mongodb::bson::{self, Bson, Document, doc};
use mongodb::error::ErrorKind;
use mongodb::options::{Acknowledgment, ConnectionString};

use super::failure;
use crate::{converted, not_connected};

pub(crate) const SINK: Connector = Connector {
    name: "mongo",
    description: "Writes each record as a document to a MongoDB collection. The record is a JSON object, which may use \
        Extended JSON, or has a record schema.\n\n\
        A document replaces the one with the same `_id`. Without an `_id` of its own it gets the message's topic and id, so \
        that a repeated delivery adds no copy. Writes wait for the write concern of `mongoUri`, or else for a majority.",
    keys: &[KEYS],
    role: Role::Sink(new),
};

#[rustfmt::skip]
const KEYS: &[Key] = &[
    super::URI,
    Key::text("database", "The database.").required(),
    Key::text("collection", "The collection.").required(),
    Key::bool("keyIgnore", "If false, the message's key is the `_id`, and a null value deletes the document. Not in Pulsar.").default("true"),
    Key::int("batchSize", 1..=100_000, "The most records in a batch.").default("100"),
    Key::int("batchTimeMs", 0..=3_600_000, "The longest time that a record waits for its batch to fill.").default("1000"),
];

/// MongoDB's limit for a document, which a command may exceed only slightly.
const MAX_DOCUMENT_BYTES: usize = 16 << 20;

/// The codes of errors that a document causes: bad values, names and ids, nesting, failed validation, a duplicate in a
/// unique index, what cannot be indexed, and size.
const DOCUMENT_ERRORS: [i32; 18] =
    [2, 9, 14, 15, 22, 52, 53, 56, 57, 66, 121, 171, 10334, 11000, 16755, 17280, 17419, 17420];

struct MongoSink {
    uri: ConnectionString,
    database_name: String,
    collection: String,
    write_concern: Bson,
    uses_key: bool,
    batching: Batching,
    database: Option<Database>,
}

/// One element of the command `update` or `delete`.
#[derive(Debug, PartialEq)]
struct Statement {
    is_deletion: bool,
    document: Document,
    bytes: usize,
}

fn new(config: &Config) -> Result<Box<dyn Sink>, String> {
    let uri = super::uri(config)?;
    let mut concern = uri.write_concern.clone().unwrap_or_default();
    if *concern.w.get_or_insert(Acknowledgment::Majority) == Acknowledgment::Nodes(0) {
        return Err("the key `mongoUri` has `w=0`, with which the sink could not know what was written".to_owned());
    }
    Ok(Box::new(MongoSink {
        uri,
        database_name: config.text("database").to_owned(),
        collection: config.text("collection").to_owned(),
        write_concern: bson::to_bson(&concern).map_err(|error| error.to_string())?,
        uses_key: !config.bool("keyIgnore"),
        batching: Batching {
            max_records: config.count("batchSize"),
            max_delay: config.millis("batchTimeMs"),
            ..Batching::default()
        },
        database: None,
    }))
}

#[async_trait(?Send)]
impl Sink for MongoSink {
    fn batching(&self) -> Batching {
        Batching { ..self.batching }
    }

    fn reads(&self) -> Reads {
        Reads::Object
    }

    async fn connect(&mut self) -> Result<(), Error> {
        self.database = None;
        let database = super::client(&self.uri).await?.database(&self.database_name);
        database.run_command(doc! {"ping": 1}).await.map_err(failure("cannot connect to MongoDB"))?;
        self.database = Some(database);
        Ok(())
    }

    async fn write(&mut self, records: &[Record]) -> Result<Vec<Rejection>, Error> {
        let (statements, mut rejections) = converted(records, |record| {
            statement(self.uses_key.then_some(&record.key), &record.value, || record.unique_id())
        });
        let mut rest = &statements[..];
        while let Some((_, first)) = rest.first() {
            let mut bytes = 0;
            let fits = |(_, next): &&(usize, Statement)| {
                bytes += next.bytes + 16;
                next.is_deletion == first.is_deletion && bytes <= MAX_DOCUMENT_BYTES
            };
            let run = &rest[..rest.iter().take_while(fits).count().max(1)];
            // The server stops at the first failure, and the statements after it are sent again.
            let done = match self.execute(run).await? {
                None => run.len(),
                Some((at, reason)) => {
                    rejections.push(Rejection { index: run[at].0, reason });
                    at + 1
                }
            };
            rest = &rest[done..];
        }
        rejections.sort_by_key(|rejection| rejection.index);
        Ok(rejections)
    }
}

impl MongoSink {
    /// Executes statements of one kind in order. Returns the position of the first that can never succeed, and why.
    async fn execute(&self, run: &[(usize, Statement)]) -> Result<Option<(usize, String)>, Error> {
        const DOING: &str = "cannot write to MongoDB";
        let (verb, field) = if run[0].1.is_deletion { ("delete", "deletes") } else { ("update", "updates") };
        let statements: Vec<Document> = run.iter().map(|(_, statement)| statement.document.clone()).collect();
        let command = doc! {verb: &self.collection, field: statements, "ordered": true, "writeConcern": self.write_concern.clone()};
        let answer = self.database.as_ref().ok_or_else(not_connected)?.run_command(command).await.map_err(|error| {
            match &*error.kind {
                // The whole command is refused if a document is nested too deeply or is too large.
                ErrorKind::Command(refusal) if [15, 22, 10334].contains(&refusal.code) => {
                    Error::Rejected(format!("{DOING}: {}", refusal.message))
                }
                _ => failure(DOING)(error),
            }
        })?;
        let text = |error: &Document| format!("{DOING}: {}", error.get_str("errmsg").unwrap_or("no reason given"));
        if let Ok(error) = answer.get_document("writeConcernError") {
            return Err(Error::Unavailable(text(error)));
        }
        let Some(error) = answer.get_array("writeErrors").ok().and_then(|all| all.first()?.as_document()) else {
            return Ok(None);
        };
        let at = error.get_i32("index").ok().and_then(|at| usize::try_from(at).ok()).filter(|at| *at < run.len());
        match (at, error.get_i32("code")) {
            (Some(at), Ok(code)) if DOCUMENT_ERRORS.contains(&code) => Ok(Some((at, text(error)))),
            _ => Err(Error::Unavailable(text(error))),
        }
    }
}

/// `key` is given if it is the `_id`.
fn statement(key: Option<&Datum>, value: &Datum, unique_id: impl FnOnce() -> String) -> Result<Statement, String> {
    let key = match key {
        Some(key) if key.is_null() => return Err("the record has no key, which `keyIgnore` = false needs".to_owned()),
        Some(key) => Some(Bson::from(key.text()?.into_owned())),
        None => None,
    };
    // `$eq` keeps an id that is an object from being read as a query.
    let document = match (key, value.is_null()) {
        (Some(id), true) => doc! {"q": {"_id": {"$eq": id}}, "limit": 1},
        (key, _) => {
            let mut fields = match Bson::try_from(Value::from(value.object()?.clone())) {
                Ok(Bson::Document(fields)) if !fields.keys().any(|name| name.starts_with('$')) => fields,
                // The server would take such a document for update operators.
                Ok(_) => return Err("a field at the top of the record begins with `$`".to_owned()),
                Err(error) => return Err(format!("the record is not valid Extended JSON: {error}")),
            };
            let own = fields.remove("_id");
            let id = key.or(own).unwrap_or_else(|| unique_id().into());
            let mut replacement = doc! {"_id": id.clone()};
            replacement.extend(fields);
            doc! {"q": {"_id": {"$eq": id}}, "u": replacement, "upsert": true}
        }
    };
    match bson::to_vec(&document).map_err(|error| format!("the record is not valid BSON: {error}"))?.len() {
        bytes @ ..=MAX_DOCUMENT_BYTES => Ok(Statement { is_deletion: value.is_null(), document, bytes }),
        bytes => Err(format!("the document has {bytes} bytes, and MongoDB takes at most {MAX_DOCUMENT_BYTES}")),
    }
}

#[cfg(test)]
mod tests {
    use connector::json;

    use super::*;
    use crate::refusal;

    fn check(key: Option<Datum>, value: Datum) -> Result<Document, String> {
        statement(key.as_ref(), &value, || "message".to_owned()).map(|statement| statement.document)
    }

    #[test]
    fn the_id_is_the_key_or_the_own_one_or_the_message() {
        let upsert = |id: Bson| Ok(doc! {"q": {"_id": {"$eq": &id}}, "u": {"_id": id, "n": 1}, "upsert": true});
        let key = || Some(Datum::string("k"));
        assert_eq!(check(None, Datum::raw(r#"{"n":1}"#)), upsert("message".into()));
        assert_eq!(check(None, Datum::raw(r#"{"n":1,"_id":{"$numberLong":"7"}}"#)), upsert(Bson::Int64(7)));
        assert_eq!(check(key(), Datum::raw(r#"{"n":1,"_id":7}"#)), upsert("k".into()));
        assert_eq!(check(key(), Datum::null()), Ok(doc! {"q": {"_id": {"$eq": "k"}}, "limit": 1}));
    }

    #[test]
    fn a_record_is_never_a_command() {
        assert!(check(None, Datum::raw(r#"{"$set":{"a":1}}"#)).unwrap_err().contains("begins with `$`"));
        assert!(check(None, Datum::raw(r#"{"a\u0000":1}"#)).unwrap_err().contains("not valid"));
        assert!(check(None, Datum::null()).unwrap_err().contains("not a JSON object"));
        assert!(check(Some(Datum::null()), Datum::raw("{}")).unwrap_err().contains("no key"));
    }

    #[test]
    fn connection_strings() {
        let check = |uri| refusal(&SINK, json!({"mongoUri": uri, "database": "d", "collection": "c"}));
        assert_eq!(check("mongodb://u:p@a:1,b:2/?replicaSet=r"), "");
        assert!(check("mongodb://a/?w=0").contains("`w=0`") && check("mongodb+srv://a.b.c").contains("SRV"));
        assert!(!check("mongodb://u:sec:ret@a").contains("sec:ret"));
    }
}
