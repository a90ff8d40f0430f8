//! Replays requests recorded from the Java client, and expects the same response bytes as from a BookKeeper 4.17.1
//! bookie.

use std::io::Write as _;

use serde_json::Value;

use crate::fixture::Fixture;

/// Cases in which Hulse deliberately responds differently from BookKeeper.
const BETTER: [(&str, &str); 1] = [
    // An entry with a negative id could be written but never read, so it is a bad request.
    ("v2-add-negative-entry", "0000001802010000000000640000000700000029fffffffffffffffb"),
];

/// Cases whose response differs between bookies, with the number of hex digits to compare.
const VOLATILE: [(&str, usize); 1] = [("bookie-info", 28)];

#[test]
fn recorded_requests_of_version_2() {
    replay("wire-v2.json");
}

#[test]
fn recorded_requests_of_version_3() {
    replay("wire-v3.json");
}

#[test]
fn hand_made_requests() {
    replay("wire-raw.json");
}

fn replay(file: &str) {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    let path = format!("../../protocol/bookkeeper-proto/tests/golden/{file}");
    let cases: Vec<Value> = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    for case in cases {
        let name = case["name"].as_str().unwrap();
        client.stream.write_all(&unhex(case["request"].as_str().unwrap())).unwrap();
        let answer = client.try_receive_body().map(|body| {
            let frame = [&(body.len() as u32).to_be_bytes()[..], &body].concat();
            frame.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        });
        let better = BETTER.iter().find(|(case, _)| *case == name).map(|(_, answer)| *answer);
        let expected = better.or(case["response"].as_str());
        let compared = VOLATILE.iter().find(|(case, _)| *case == name).map_or(usize::MAX, |(_, len)| *len);
        let cut = |answer: &str| answer.chars().take(compared).collect::<String>();
        assert_eq!(answer.as_deref().map(cut), expected.map(cut), "{file} {name}");
        if answer.is_none() {
            client = fixture.connect();
        }
    }
}

fn unhex(digits: &str) -> Vec<u8> {
    let pairs = digits.as_bytes().chunks(2);
    pairs.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()).collect()
}
