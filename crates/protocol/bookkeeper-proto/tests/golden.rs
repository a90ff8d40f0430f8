//! Golden tests with bytes written by BookKeeper 4.17.1; see `golden/README.md`.
#![expect(clippy::unwrap_used, reason = "tests; the lint does not see that helpers of tests are tests")]

use bookkeeper_proto::cookie::CookieError;
use bookkeeper_proto::ledger_path::{RootChild, ledger_path, parse_ledger_path};
use bookkeeper_proto::service_info::Endpoint;
use bookkeeper_proto::{
    AcceptedPaths, BookieId, Cookie, DigestType, Digester, EntryBuf, EntryHeader, EntryId, EntryView, LedgerId,
    LedgerManager, LedgerMetadata, LedgerState, LedgerTreeWalk, LedgersRoot, MasterKey, Segment, ServiceInfo,
    UnexpectedNode,
};
use bytes::Bytes;
use serde_json::Value;

const FIRST_LEDGER: LedgerId = LedgerId(30_064_771_074);
const SECOND_LEDGER: LedgerId = LedgerId(30_064_771_084);

#[test]
fn entries_with_each_digest() {
    check_entry("add-CRC32C", FIRST_LEDGER, DigestType::Crc32c, b"golden", (0, 5), b"hello");
    check_entry("add-CRC32", FIRST_LEDGER, DigestType::Crc32, b"golden", (1, 10), b"hello");
    check_entry("add-HMAC", FIRST_LEDGER, DigestType::Hmac, b"golden", (2, 15), b"hello");
    check_entry("add-DUMMY", FIRST_LEDGER, DigestType::Dummy, b"golden", (3, 20), b"hello");
    check_entry("add-empty-password", SECOND_LEDGER, DigestType::Crc32c, b"", (0, 0), b"");
}

#[track_caller]
fn check_entry(
    name: &str,
    ledger: LedgerId,
    digest: DigestType,
    password: &[u8],
    (entry, length): (i64, u64),
    payload: &[u8],
) {
    let golden = golden("entries.json").into_iter().find(|case| case["name"] == name).expect("case is there");
    let golden = Bytes::from(unhex(&golden["entry"]));
    let digester = Digester::new(digest, password);
    let header = EntryHeader { ledger, entry: EntryId(entry), last_add_confirmed: EntryId(entry - 1), length };

    for split in 0..=payload.len() {
        let (prefix, rest) = payload.split_at(split);
        let built = EntryBuf::new(&header, &digester, prefix, Bytes::copy_from_slice(rest), crc32c::crc32c(rest));
        assert_eq!(built.to_bytes(), golden, "{name} built");
        assert_eq!(built.crc32c(), crc32c::crc32c(&golden), "{name} whole checksum");
        assert_eq!(built.header(), header, "{name} header");
    }

    let view = EntryView::parse(golden.clone(), digest).unwrap();
    assert_eq!(view.header, header, "{name} parsed");
    view.check_identity(ledger, EntryId(entry)).unwrap();
    view.check_digest(&digester).unwrap();
    assert_eq!(view.payload(), payload, "{name} payload");
    for at in 0..if digest == DigestType::Dummy { 0 } else { golden.len() } {
        let mut corrupt = golden.to_vec();
        corrupt[at] ^= 0x10;
        let view = EntryView::parse(corrupt.into(), digest).unwrap();
        assert!(view.check_digest(&digester).is_err(), "{name} corrupt at {at}");
    }
}

#[test]
fn master_keys() {
    let check = |password: &[u8], expected: &str| assert_eq!(hex(&MasterKey::from_password(password).0), expected);
    check(b"", "850bf1071c5e3d8c24235676f8816ae0cbe2f14f");
    check(b"golden", "615ed0089f3a2db1c1f7182910edc04428396d09");
}

#[test]
fn ledger_metadata_of_all_versions() {
    for case in golden("ledger-metadata.json") {
        let (version, state) = (case["version"].as_i64().unwrap(), case["state"].as_str().unwrap());
        let bytes = unhex(&case["hex"]);
        let metadata = LedgerMetadata::decode(&bytes).unwrap_or_else(|error| panic!("{version} {state}: {error}"));

        let ensemble = |names: [&str; 3]| names.map(BookieId::from).to_vec();
        let segments = vec![
            Segment { first_entry: EntryId(0), bookies: ensemble(["bookie1:3181", "bookie2:3181", "bookie3:3181"]) },
            Segment { first_entry: EntryId(100), bookies: ensemble(["bookie1:3181", "bookie4:3181", "bookie3:3181"]) },
        ];
        let is_v1 = version == 1;
        let expected = LedgerMetadata {
            ensemble_size: 3,
            write_quorum: 2,
            ack_quorum: if is_v1 { 2 } else { 1 },
            state: match state {
                "OPEN" => LedgerState::Open,
                "IN_RECOVERY" => LedgerState::InRecovery,
                _ => LedgerState::Closed { last_entry: EntryId(150), length: 4321 },
            },
            segments,
            digest: (!is_v1).then_some(DigestType::Crc32c),
            password: (!is_v1).then_some(Bytes::from_static(b"pw")),
            created_ms: (!is_v1).then_some(1_700_000_000_000),
            custom: if is_v1 { vec![] } else { vec![("application".to_owned(), Bytes::from_static(b"pulsar"))] },
            creator_token: metadata.creator_token,
        };
        assert_eq!(metadata, expected, "{version} {state}");
        assert_eq!(metadata.creator_token.is_some(), version == 3, "only version 3 has a token");
        if version == 3 {
            assert_eq!(hex(&metadata.encode()), case["hex"].as_str().unwrap(), "{state} encoded");
        }
        assert_eq!(LedgerMetadata::decode(&metadata.encode()).as_ref(), Ok(&metadata), "{version} {state} again");
    }
}

#[test]
fn invalid_ledger_metadata_is_refused() {
    let check = |bytes: &[u8], expected: &str| {
        let error = LedgerMetadata::decode(bytes).expect_err("must not be accepted").to_string();
        assert!(error.contains(expected), "{error}");
    };
    check(b"", "starts with ``");
    check(b"hello\n", "starts with `hello");
    check(b"BookieMetadataFormatVersion\t4\n", "version 4");
    check(b"BookieMetadataFormatVersion\t1\n2\n3\n0\n", "first segment");
    check(b"BookieMetadataFormatVersion\t1\n2\n3\n0\n0\ta\n", "has 1 bookies, not 3");
    check(b"BookieMetadataFormatVersion\t1\n0\n1\n0\n0\ta\n", "quorum");
    check(b"BookieMetadataFormatVersion\t2\nquorumSize: 1 colour: 2", "unknown field `colour`");
    check(b"BookieMetadataFormatVersion\t3\n\x05\x08", "cannot be read");
}

#[test]
fn strings_in_text_metadata() {
    let text = "BookieMetadataFormatVersion\t2\nquorumSize:1 ensembleSize:1 length:0 state:1 segment{ensembleMember:'a' \
                firstEntryId:0} password: \"\\000\\377\\n\\\"\\x41\" customMetadata: { key: \"k\", value: \"\" };";
    let metadata = LedgerMetadata::decode(text.as_bytes()).unwrap();
    assert_eq!(metadata.password, Some(Bytes::from_static(b"\0\xff\n\"A")));
    assert_eq!(metadata.custom, [("k".to_owned(), Bytes::new())]);
}

#[test]
fn ledger_paths() {
    let check = |ledger: i64, path: &str| {
        assert_eq!(ledger_path(LedgerId(ledger)), path);
        assert_eq!(parse_ledger_path(path), Some(LedgerId(ledger)), "{path}");
    };
    check(0, "/ledgers/00/0000/L0000");
    check(10, "/ledgers/00/0000/L0010");
    check(12345, "/ledgers/00/0001/L2345");
    check(2_147_483_646, "/ledgers/21/4748/L3646");
    check(2_147_483_647, "/ledgers/000/0000/0021/4748/L3647");
    check(5_000_000_000, "/ledgers/000/0000/0050/0000/L0000");
    check(i64::MAX, "/ledgers/922/3372/0368/5477/L5807");
}

#[test]
fn walks_over_all_ledgers() {
    let tree = |path: &str| -> &[&str] {
        match path {
            "/r" => &["00", "000", "LAYOUT", "available", "idgen", "21"],
            "/r/00" => &["0001", "0002"],
            "/r/00/0001" => &["L2345", "L2346"],
            "/r/000" => &["0000"],
            "/r/000/0000" => &["0000", "0050"],
            // A short id in the long form, as `longhierarchical` writes it. The same ledger also has a short path.
            "/r/000/0000/0000" => &["0001"],
            "/r/000/0000/0000/0001" => &["L2345", "L9999"],
            "/r/000/0000/0050" => &["0000"],
            "/r/000/0000/0050/0000" => &["L0000"],
            _ => &[],
        }
    };
    let walk = |accepted, change: (&str, &str)| {
        let mut walk = LedgerTreeWalk::new("/r", accepted);
        while let Some(directory) = walk.next_directory() {
            let mut children = texts(tree(directory));
            if directory == change.0 {
                children.push(change.1.to_owned());
            }
            walk.listed(&children)?;
        }
        Ok(walk.into_ledgers())
    };
    let all = [12345, 12346, 19999, 5_000_000_000].map(LedgerId).to_vec();
    assert_eq!(walk(AcceptedPaths::PossiblePaths, ("", "")), Ok(all));
    let long_form = "/r/000/0000/0000/0001/L2345".to_owned();
    assert_eq!(walk(AcceptedPaths::UsualPaths, ("", "")), Err(UnexpectedNode { path: long_form }));
    for (directory, child) in [
        ("/r", "L0000012345"),
        ("/r/00", "L0001"),
        ("/r/00/0001", "2345"),
        ("/r/00/0001", "L234"),
        ("/r/000/0000", "00"),
        ("/r/000/0000/0050/0000", "x"),
    ] {
        assert_eq!(
            walk(AcceptedPaths::PossiblePaths, (directory, child)),
            Err(UnexpectedNode { path: format!("{directory}/{child}") })
        );
    }
}

#[test]
fn other_paths_are_not_ledger_paths() {
    for path in [
        "/ledgers",
        "/ledgers/LAYOUT",
        "/ledgers/available/readonly",
        "/ledgers/00/0001",
        "/ledgers/00/0001/2345",
        "/ledgers/00/0001/L234",
        "/ledgers/00/0001/L23456",
        "/ledgers/00/+001/L2345",
        "/ledgers/99/9999/L9999",
        "/ledgers/000/0000/0000/0001/L2345",
        "/ledgers/999/9999/9999/9999/L9999",
        "/ledgers/L0000012345",
        "/other/00/0001/L2345",
    ] {
        assert_eq!(parse_ledger_path(path), None, "{path}");
    }
    let kinds = ["00", "21", "000", "LAYOUT", "idgen", "0a", "L0000012345"].map(RootChild::of);
    let special = RootChild::Special;
    assert_eq!(kinds, [RootChild::Short, RootChild::Short, RootChild::Long, special, special, special, special]);
}

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().copied().map(str::to_owned).collect()
}

fn cookie(port: u16, instance_id: &str) -> Cookie {
    Cookie {
        bookie: BookieId(format!("127.0.0.1:{port}")),
        journal_folders: vec![format!("/tmp/bk-peer/bookie-{port}/journal")],
        ledger_folders: vec![format!("/tmp/bk-peer/bookie-{port}/ledgers")],
        index_folders: None,
        instance_id: Some(instance_id.to_owned()),
    }
}

fn of_cluster(path: &str) -> Vec<u8> {
    let node = golden("cluster.json").into_iter().find(|node| node["path"] == path).expect("node is there");
    unhex(&node["hex"])
}

#[test]
fn cookies() {
    for (path, cookie) in [
        ("/ledgers/cookies/127.0.0.1:23181", cookie(23181, "c2549e89-78a4-454f-a4d3-87d08d3206a2")),
        ("current/VERSION", cookie(23185, "2a43a260-41c7-4e6a-b1f9-7de83e7e824a")),
    ] {
        let bytes = of_cluster(path);
        assert_eq!(Cookie::decode(&bytes).as_ref(), Ok(&cookie), "{path}");
        assert_eq!(cookie.encode().as_bytes(), bytes, "{path}");
    }
}

#[test]
fn cookies_of_other_versions() {
    let plain = Cookie {
        bookie: "b:3181".into(),
        journal_folders: texts(&["/j1", "/j2"]),
        ledger_folders: texts(&["/l1", "/l2"]),
        index_folders: None,
        instance_id: None,
    };
    let check = |text: &str, expected: Result<Cookie, &str>| match (Cookie::decode(text.as_bytes()), expected) {
        (Err(error), Err(expected)) => assert!(error.to_string().contains(expected), "{text:?}: {error}"),
        (found, expected) => assert_eq!(found.map_err(|error| error.to_string()), expected.map_err(str::to_owned)),
    };
    check("3\nb:3181\n/j1,/j2\n2\t/l1\t/l2\n", Ok(plain.clone()));
    let four = "4\nbookieHost: \"b:3181\"\njournalDir: \"/j1,/j2\"\nledgerDirs: \"2\\t/l1\\t/l2\"\n";
    check(four, Ok(plain.clone()));
    check(&format!("{four}instanceId: \"\"\nindexDirs: \"\"\n"), Ok(plain.clone()));
    let with_index = Cookie { index_folders: Some(texts(&["/i"])), ..plain };
    check(&format!("{four}indexDirs: \"1\\t/i\""), Ok(with_index.clone()));
    assert_eq!(with_index.index_folders(), texts(&["/i"]));
    check("2\nb:3181\n/j\n1\t/l\n", Err("version 2"));
    check("3\nb:3181\n/j\n", Err("no line for its ledger directories"));
    check("", Err("starts with the version"));
    check("BookieMetadata\n", Err("starts with the version"));
    check("5\nbookieHost: \"b\"\n", Err("no field `journalDir`"));
    check(&four.replace("2\\t", "3\\t"), Err("the number of directories"));
    check(&four.replace("journalDir", "journalFolder"), Err("unknown field `journalFolder`"));
    assert_eq!(Cookie::decode(b"5\n\xff"), Err(CookieError::NotText));
}

#[test]
fn service_info_of_a_bookie() {
    let path = "/ledgers/available/127.0.0.1:23181";
    let endpoint = |id: &str, port, protocol: &str| Endpoint {
        id: id.to_owned(),
        host: "127.0.0.1".to_owned(),
        port,
        protocol: protocol.to_owned(),
        auth: Vec::new(),
        extensions: Vec::new(),
    };
    let info = ServiceInfo {
        endpoints: vec![endpoint("httpserver", 24181, "http"), endpoint("bookie", 23181, "bookie-rpc")],
        properties: Default::default(),
    };
    assert_eq!(ServiceInfo::decode(&of_cluster(path)), Ok(Some(info.clone())));
    assert_eq!(info.encode(), of_cluster(path));

    let address = |id: &str, value: &[u8]| ServiceInfo::address(&id.into(), value).unwrap();
    let at = |host: &str, port| Some((host.to_owned(), port));
    assert_eq!(address("name", &of_cluster(path)), at("127.0.0.1", 23181));
    assert_eq!(address("old.example:3181", b""), at("old.example", 3181));
    assert_eq!(address("name", b""), None);
    let only_http = ServiceInfo { endpoints: info.endpoints[..1].to_vec(), ..info };
    assert_eq!(address("b:3181", &only_http.encode()), None, "the advertised endpoints take precedence over the id");
    assert!(ServiceInfo::decode(b"hello").is_err());
}

#[test]
fn layouts() {
    let check =
        |text: &str, expected: Result<LedgerManager, &str>| match (LedgerManager::of_layout(text.as_bytes()), expected)
        {
            (Err(error), Err(expected)) => assert!(error.to_string().contains(expected), "{text:?}: {error}"),
            (found, expected) => assert_eq!(found.map_err(|error| error.to_string()), expected.map_err(str::to_owned)),
        };
    let golden = of_cluster("/ledgers/LAYOUT");
    assert_eq!(LedgerManager::Hierarchical.layout().as_bytes(), golden);
    assert_eq!(bookkeeper_proto::layout::HIERARCHICAL_LAYOUT.as_bytes(), golden);
    for manager in ["flat", "hierarchical", "legacyhierarchical", "longhierarchical"] {
        let manager = LedgerManager::from_name(manager).unwrap();
        check(&manager.layout(), Ok(manager));
    }
    check("1\nflat", Ok(LedgerManager::Flat));
    check("1\nhierarchical:1", Ok(LedgerManager::Hierarchical));
    check("1\nms:1", Err("ledger manager `ms`"));
    check("2\norg.apache.bookkeeper.meta.MSLedgerManagerFactory:1", Err("MSLedgerManagerFactory` of version 1"));
    check("2\norg.apache.bookkeeper.meta.FlatLedgerManagerFactory:2", Err("of version 2"));
    check("3\nx:1", Err("format 3"));
    check("2\nhierarchical", Err("expected the format"));
    check("2", Err("expected the format"));
    check("", Err("expected the format"));
}

#[test]
fn roots() {
    let root = LedgersRoot::new("/pulsar/ledgers/").unwrap();
    assert_eq!(root.ledger(LedgerId(12345)), "/pulsar/ledgers/00/0001/L2345");
    assert_eq!(root.cookie(&"b:1".into()), "/pulsar/ledgers/cookies/b:1");
    assert_eq!(root.read_only_bookie(&"b:1".into()), "/pulsar/ledgers/available/readonly/b:1");
    for wrong in ["", "/", "ledgers", "//ledgers", "/a//b"] {
        assert_eq!(LedgersRoot::new(wrong), None, "{wrong}");
    }
}

#[test]
fn bookie_ids() {
    for fine in ["127.0.0.1:3181", "bookie-0.ns_x:3181", "b", "a=b"] {
        assert_eq!(BookieId::parse(fine), Ok(BookieId::from(fine)));
    }
    for wrong in ["", "readonly", "ReadOnly", "a/b", "a b", "bücher:1", "a,b"] {
        assert!(BookieId::parse(wrong).is_err(), "{wrong}");
    }
    assert_eq!(BookieId::from("h.example:3181").host_and_port(), Some(("h.example", 3181)));
    for none in ["b", ":3181", "b:", "b:99999"] {
        assert_eq!(BookieId::from(none).host_and_port(), None, "{none}");
    }
}

fn golden(file: &str) -> Vec<Value> {
    let path = format!("tests/golden/{file}");
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

fn unhex(value: &Value) -> Vec<u8> {
    let digits = value.as_str().expect("a string of hex digits").as_bytes();
    digits.chunks(2).map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
