use connector::json;
use connector::values::{Value, decimal};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::change::tests::settings;
use crate::mysql::catalogue::shown_definition;
use crate::mysql::charsets::Conversion;
use crate::mysql::prepared::{Found, Search, previous_file};
use crate::reader::Reader;
use crate::testing::{hex, mutate};

/// A file of MariaDB 10.11: the type, end and body of each event. It creates a table, inserts and updates a row, and then,
/// with `log_bin_compress`, adds a first column and deletes the row.
const GOLDEN: &[(u8, u32, &str)] = &[
    (15, 256, ""),
    (163, 299, "0100000000000000010000000300000000000000"),
    (162, 421, "04000000000000000000000029000000000000"),
    (
        2,
        603,
        "0600000000000000040000230000000000010100002054000000000603737464042d002d002d00810b0000000000000073686f7000
         637265617465207461626c65207420286964206d656469756d696e74207072696d617279206b65792c206120766172636861722839
         292063686172736574206c6174696e312c206420646563696d616c2831322c32292c20742074696d652831292c2075207575696429",
    ),
    (162, 645, "0500000000000000000000000c000000000000"),
    (19, 821, "12000000000001000473686f700001740005090ff613fe0709000c0201fe101e"),
    (23, 885, "1200000000000100051fe0ffffff01e97ef204c72dfa7ffffece0e123e4567e89b12d3a45642665544"),
    (19, 982, "12000000000001000473686f700001740005090ff613fe0709000c0201fe101e"),
    (
        24,
        1076,
        "1200000000000100051f1fe0ffffff01e97ef204c72dfa7ffffece0e123e4567e89b12d3a45642665544
         e2ffffff7ef204c72dfa7ffffece0e123e4567e89b12d3a45642665544",
    ),
    (16, 1107, "0d00000000000000"),
    (162, 1149, "06000000000000000000000029000000000000"),
    (
        165,
        1265,
        "0600000000000000040000230000000000010100002054000000000603737464042d002d002d0081110000000000000073686f7000
         811e789c4bcc29492d5228494cca49552851484c4951a854a84c4d2c5248cb2c2a2e0100a6bd0ad0",
    ),
    (162, 1307, "0700000000000000000000000c000000000000"),
    (19, 1399, "16000000000001000473686f7000017400060d090ff613fe0709000c0201fe103d"),
    (168, 1472, "1600000000000100063f811d789c3bfaffffffba4f2cc7757fd5ffff778e4fc8ce35fdc56ca1cb4bc29cd2425d001615101c"),
    (16, 1503, "1200000000000000"),
    (4, 1547, "040000000000000062696e6c6f672e303030303033"),
];

type Log = Vec<(Header, Vec<u8>)>;

fn golden() -> Log {
    GOLDEN.iter().map(|(kind, end, body)| (Header { kind: *kind, end: *end, ..Header::default() }, hex(body))).collect()
}

fn start(settings: &Settings) -> Follower<'_> {
    let catalogue = Catalogue { server_charset: "utf8mb4".into(), ..Catalogue::default() };
    Follower::new(settings, Position { file: "binlog.000002".into(), offset: 4, created: None, gtids: None }, catalogue)
}

fn images(batch: &Batch) -> Result<Vec<String>, Malformed> {
    let show = |value: &Value<'_>| match value {
        Value::Int(number) => number.to_string(),
        Value::Text(text) => text.to_string(),
        Value::Decimal(text) => decimal::finite(text).unwrap_or_default(),
        Value::Time { nanos, .. } => format!("{}us", nanos / 1000),
        other => format!("{other:?}"),
    };
    let (mut rest, mut images) = (Reader(&batch.images), Vec::new());
    while !rest.0.is_empty() {
        images.push(batch.layout.decoder.row(&mut rest)?.iter().map(show).collect::<Vec<_>>().join(" "));
    }
    Ok(images)
}

/// Returns a line for each effect, and for the reason to stop.
fn play(follower: &mut Follower<'_>, log: &[(Header, Vec<u8>)]) -> Vec<String> {
    let mut lines = Vec::new();
    for (header, body) in log {
        let mut effects = Vec::new();
        let result = follower.follow(*header, body, &mut effects);
        lines.extend(effects.iter().map(|effect| match effect {
            Effect::Publish { batch, ends_transaction, .. } => {
                let images = images(batch).map_or_else(|error| error.to_string(), |images| images.join(" | "));
                format!("{:?} {images}{}", batch.operation, if *ends_transaction { " ." } else { "" })
            }
            Effect::Checkpoint => format!("@{}", follower.position),
            other => format!("{other:?}"),
        }));
        if let Err(stop) = result {
            lines.push(format!("{stop:?}"));
            break;
        }
    }
    lines
}

/// Makes a log. A number inserts that row into `shop.t (id int)`, `PREPARE` and `ONE PHASE` end an XA transaction,
/// `GTID` precedes a transaction, `ROTATE` ends a file, and anything else is a statement.
fn log_of<'a>(steps: impl IntoIterator<Item = &'a str>) -> Log {
    let query = |sql: &str| (2, [&hex("0000000000000000 04 0000 0000 73686f7000")[..], sql.as_bytes()].concat());
    let mut events = vec![(15, vec![]), query("create table t (id int)")];
    for step in steps {
        match step.parse::<i32>() {
            Ok(id) => events.extend([
                (19, hex("010000000000 0000 0473686f7000 017400 01 03 00 00")),
                (23, [&hex("010000000000 0000 01 01 00")[..], &id.to_le_bytes()].concat()),
            ]),
            Err(_) if matches!(step, "PREPARE" | "ONE PHASE") => events.push((38, vec![u8::from(step != "PREPARE")])),
            Err(_) if step == "GTID" => events.push((34, vec![])),
            Err(_) if step == "ROTATE" => {
                events.push(golden().pop().map(|(header, body)| (header.kind, body)).unwrap())
            }
            Err(_) => events.push(query(step)),
        }
    }
    let event = |((kind, body), end)| (Header { kind, end, size: 1, ..Header::default() }, body);
    events.into_iter().zip(10..).map(event).collect()
}

fn search(log: &Log, xid: &str, until: Option<u32>) -> Found {
    let mut search = Search::new(xid, until);
    assert!(log.iter().any(|(header, body)| !search.read(*header, body)), "the search does not end");
    search.found
}

fn published(lines: &[String]) -> Vec<&str> {
    lines.iter().map(String::as_str).filter(|line| !line.starts_with('@')).collect()
}

#[test]
fn the_golden_file() {
    let rest = "-1234567890.05 -1500000us 123e4567-e89b-12d3-a456-426655440000";
    let expected = [
        "@binlog.000002:4".into(),
        "@binlog.000002:299".into(),
        "@binlog.000002:603".into(),
        format!("Insert -1 é {rest}"),
        format!("Update -1 é {rest} | -1 Null {rest} ."),
        "@binlog.000002:1107".into(),
        "@binlog.000002:1265".into(),
        format!("Delete Null -1 Null {rest} ."),
        "@binlog.000002:1503".into(),
        "@binlog.000003:4".into(),
    ];
    assert_eq!(play(&mut start(&settings(json!({}))), &golden()), expected);
}

#[test]
fn no_damaged_event_panics() {
    let (settings, log) = (settings(json!({})), golden());
    for damaged in 0..log.len() {
        mutate(&log[damaged].1, |body| {
            let mut log = log.clone();
            log[damaged].1 = body.to_vec();
            play(&mut start(&settings), &log);
        });
    }
}

#[test]
fn rollbacks_and_statements() {
    let check = |steps: &str, expected: &[&str]| {
        assert_eq!(published(&play(&mut start(&settings(json!({}))), &log_of(steps.split(',')))), expected, "{steps}");
    };
    check("BEGIN,1,SAVEPOINT a,2,ROLLBACK TO a,3,COMMIT", &["Insert 1", "Insert 3 ."]);
    check("BEGIN,1,ROLLBACK TO unlogged,2,COMMIT", &["Insert 2 ."]);
    check("BEGIN,1,ROLLBACK,BEGIN,2", &[]);
    check("BEGIN,insert into other select * from t,COMMIT", &[]);
    let statement = "a change to shop.t is logged as a statement: every session needs binlog_format=ROW";
    check("BEGIN,delete from t,1,COMMIT", &[&format!("Unreadable({statement:?})")]);
    check("alter table t modify id text,BEGIN,1", &[r#"Undefined(TableName { database: "shop", table: "t" })"#]);
}

#[test]
fn only_the_commit_of_an_xa_transaction_whose_rows_were_not_read_is_reported() {
    let mut settings = settings(json!({}));
    settings.has_transactions = true;
    let mut follower = start(&settings);
    let steps =
        "XA START a,1,XA END a,PREPARE,XA START b,2,XA END b,ONE PHASE,XA START c,3,XA END c,PREPARE,XA COMMIT a";
    assert_eq!(published(&play(&mut follower, &log_of(steps.split(',')))), ["Insert 1 .", "Insert 2 .", "Insert 3 ."]);
    assert_eq!(follower.prepared, ["c".to_owned()].into());
    assert!(play(&mut follower, &log_of(["XA COMMIT d"])[2..])[0].contains("prepared before the snapshot"));
    play(&mut follower, &log_of(["XA ROLLBACK c"])[2..]);
    assert!(follower.prepared.is_empty());
}

#[test]
fn the_rows_of_an_xa_transaction_that_spans_the_snapshot_are_read_again_at_its_commit() {
    let steps = "GTID,XA START a,1,XA END a,PREPARE,GTID,XA COMMIT a,GTID,XA START a,2,3,XA END a,PREPARE,\
                 GTID,XA START b,4,XA END b,PREPARE,GTID,XA COMMIT a,GTID,XA START a,5,XA END a,PREPARE";
    let (settings, log) = (settings(json!({})), log_of(steps.split(',')));
    let commit = log.iter().rposition(|(_, body)| body.ends_with(b"XA COMMIT a")).unwrap();
    let mut follower = start(&settings);
    play(&mut follower, &log[..2]);
    let lines = play(&mut follower, &log[commit - 1..=commit]);
    assert_eq!(lines, [r#"PublishPrepared("a")"#.to_owned(), format!("@binlog.000002:{}", log[commit].0.end)]);

    let Found::Prepared(offset) = search(&log, "a", Some(follower.position.offset)) else { panic!("not found") };
    let mut earlier =
        Follower::new(&settings, Position { offset, ..follower.position.clone() }, follower.catalogue.clone());
    let rest: Log = log.iter().filter(|(header, _)| header.end > offset).cloned().collect();
    let end = rest.iter().position(|(header, _)| header.kind == 38).unwrap();
    assert_eq!(published(&play(&mut earlier, &rest[..=end])), ["Insert 2", "Insert 3 ."]);
    assert_eq!(earlier.prepared, ["a".to_owned()].into());

    // A new request begins with a rotation, which must not move the position.
    follower.resume();
    assert!(play(&mut follower, &log_of(["ROTATE"])[2..]).is_empty());
}

#[test]
fn the_search_for_a_prepared_transaction_takes_one_file_at_a_time() {
    let mut log = log_of("GTID,XA START a,1,XA END a,PREPARE,ROTATE,GTID,XA START b,2,XA END b,PREPARE".split(','));
    log.insert(0, (Header { kind: 4, ..Header::default() }, vec![]));
    assert_eq!(["a", "b"].map(|xid| search(&log, xid, None)), [Found::Prepared(11), Found::Nothing]);
    for (file, previous) in [("a.b.000010", Some("a.b.000009")), ("a.1000000", Some("a.999999")), ("a.000001", None)] {
        assert_eq!(previous_file(file).as_deref(), previous);
    }
}

#[test]
fn the_search_takes_no_transaction_that_has_ended_or_lies_beyond_4_gib() {
    for end in ["PREPARE,GTID,XA COMMIT a", "PREPARE,GTID,XA ROLLBACK a", "ONE PHASE"] {
        let steps = format!("GTID,XA START a,1,XA END a,{end},GTID,XA START b,2,XA END b,PREPARE,ROTATE");
        assert_eq!(search(&log_of(steps.split(',')), "a", None), Found::Unusable, "{end}");
    }
    let mut log = log_of("GTID,XA START a,1,XA END a,PREPARE,ROTATE".split(','));
    log[1].0.end = u32::MAX;
    assert_eq!(search(&log, "a", None), Found::Unusable);
}

#[test]
fn the_commit_of_an_unread_xa_transaction_beyond_4_gib_is_reported_without_a_checkpoint() {
    let (settings, mut log) = (settings(json!({})), log_of(["GTID", "XA COMMIT a"]));
    log[1].0.end = u32::MAX;
    let mut follower = start(&settings);
    play(&mut follower, &log[..2]);
    assert_eq!(play(&mut follower, &log[2..]), ["MissPrepared"]);
}

#[test]
fn a_present_definition_is_taken_only_if_it_fits() {
    let (settings, log) = (settings(json!({})), log_of(["drop table t", "BEGIN", "1", "COMMIT"]));
    let mut follower = start(&settings);
    play(&mut follower, &log);
    for (sql, expected) in
        [("t (id int, more int)", "Undefined"), ("t (id text)", "Undefined"), ("t (id int)", "Insert 1")]
    {
        follower.define(log[4].0, &log[4].1, shown_definition(sql).unwrap()).unwrap();
        assert!(play(&mut follower, &log[4..])[0].starts_with(expected), "{sql}");
    }
}

#[test]
fn a_large_transaction_is_published_before_its_end_and_has_no_checkpoint_inside() {
    let count = 3 * MAX_WAITING_BYTES / size_of::<Batch>();
    let (settings, log) = (settings(json!({})), log_of(["BEGIN"].into_iter().chain(std::iter::repeat_n("1", count))));
    let mut follower = start(&settings);
    let lines = play(&mut follower, &log);
    assert!(published(&lines).len() > count / 2);
    assert_eq!(follower.position.offset, 11);
    let end = play(&mut follower, &log_of(["COMMIT"])[2..]);
    assert_eq!(published(&lines).len() + published(&end).len(), count);
    assert_eq!(published(&end).last(), Some(&"Insert 1 ."));
}

#[test]
fn a_file_that_was_begun_again_is_noticed() {
    let settings = settings(json!({}));
    let mut follower = start(&settings);
    follower.position.created = Some(5);
    assert_eq!(play(&mut follower, &golden()), ["Replaced"]);
}

/// A reader that stops anywhere and resumes at its checkpoint publishes everything after that checkpoint.
#[test]
fn resuming_at_any_checkpoint_leaves_no_gap() {
    let (settings, mut random) = (settings(json!({})), SmallRng::seed_from_u64(7));
    for _ in 0..100 {
        let mut steps = Vec::new();
        for id in 0..12 {
            steps.extend(match random.random_range(0..4) {
                0 => vec![format!("alter table t modify id int {}", ["signed", "unsigned"][random.random_range(0..2)])],
                1 => vec!["BEGIN".into(), format!("-{id}1"), "ROLLBACK".into()],
                _ => vec!["BEGIN".into(), format!("-{id}1"), format!("-{id}2"), "COMMIT".into()],
            });
        }
        let log = log_of(steps.iter().map(String::as_str));
        let whole = play(&mut start(&settings), &log);
        let mut first = start(&settings);
        let mut lines = play(&mut first, &log[..random.random_range(1..log.len())]);
        let rest = log.iter().filter(|(header, _)| header.kind == 15 || header.end > first.position.offset);
        let mut second = Follower::new(&settings, first.position.clone(), first.catalogue.clone());
        lines.extend(play(&mut second, &rest.cloned().collect::<Vec<_>>()));
        assert_eq!(published(&lines), published(&whole));
    }
}

#[test]
fn rows_wait_for_the_servers_conversion_of_their_character_set() {
    let (settings, log) = (settings(json!({})), golden());
    let mut follower = start(&settings);
    follower.charsets.names.insert(8, "latin1".into());
    assert_eq!(play(&mut follower, &log).pop().unwrap(), r#"Charset("latin1")"#);
    follower.charsets.conversions.insert("latin1".into(), Rc::new(Conversion::new([(0xe9, '〜')].into())));
    assert!(play(&mut follower, &log[5..]).iter().any(|line| line.starts_with("Insert -1 〜 ")));
}

#[test]
fn a_copy_gets_one_name_for_a_table_whose_name_keeps_its_case() {
    let settings = settings(json!({"topic.mode": "database"}));
    let mut follower = start(&settings);
    (follower.catalogue.ignores_case, follower.catalogue.foreign_keys) = (true, Some(Default::default()));
    // A snapshot has published the child, and the binlog has the parent first as `T` and then as `t`.
    let child = "create table Items (t int, constraint k foreign key (t) references T (id) on delete cascade)";
    let mut log = log_of([child, "BEGIN", "1", "2", "COMMIT", "truncate ITEMS"]);
    let (_, map) = log.iter_mut().find(|(header, _)| header.kind == 19).unwrap();
    *map.iter_mut().find(|byte| **byte == b't').unwrap() = b'T';
    let mut effects = Vec::new();
    play(&mut follower, &log[..3]);
    follower.catalogue.note_spelling(&TableName { database: "shop".into(), table: "Items".into() });
    log[3..].iter().for_each(|(header, body)| follower.follow(*header, body, &mut effects).unwrap());
    let names = effects.iter().filter_map(|effect| match effect {
        Effect::Publish { batch, .. } => {
            let property = batch.layout.cascades.as_ref()?.property(crate::change::Change::Delete(&[]))?;
            let keys: connector::Value = property.parse().unwrap();
            Some(json!([batch.layout.table.name, keys[0]["parent"][1], keys[0]["child"][1]]))
        }
        Effect::Truncate { table, .. } => Some(json!(table.name)),
        _ => None,
    });
    assert_eq!(names.collect::<connector::Value>(), json!([["T", "T", "Items"], ["T", "T", "Items"], "Items"]));
    assert_eq!(
        json!(follower.catalogue)["spellings"],
        json!({"shop.items": ["shop", "Items"], "shop.t": ["shop", "T"]})
    );
}
