use std::collections::BTreeMap;
use std::fmt::Debug;

use serde::Deserialize;
use serde_json::json;

use super::*;

fn check<T: DeserializeOwned + PartialEq + Debug>(accepted: &[(&str, T)], refused: &[&str]) {
    for (text, expected) in accepted {
        assert_eq!(from_str::<T>(text).as_ref().ok(), Some(expected), "{text}");
    }
    for text in refused {
        assert_eq!(from_str::<T>(text).ok(), None, "{text}");
    }
}

#[test]
fn integers() {
    check::<i32>(
        &[("60", 60), ("60.0", 60), ("-1.9", -1), ("1e3", 1000), (r#""60""#, 60), (r#"" +7 ""#, 7), (r#""""#, 0)],
        &["true", r#""60.0""#, r#""x""#, "2147483648", r#""2147483648""#, "1e300", "[1]", "{}", "null"],
    );
    check::<u64>(&[(r#""18446744073709551615""#, u64::MAX)], &["-1", r#""-1""#, "9007199254740993.0"]);
}

#[test]
fn floating_point_numbers() {
    check::<f64>(&[("2", 2.0), (r#""1.5""#, 1.5), (r#""""#, 0.0)], &["true", r#""NaN""#, r#""x""#]);
}

#[test]
fn booleans() {
    check(&[(r#""TRUE""#, true), (r#""false""#, false), ("-2", true), ("0", false)], &["1.0", r#""yes""#, "[]"]);
}

#[test]
fn strings() {
    check::<String>(&[("5", "5".into()), ("1.5", "1.5".into()), ("true", "true".into())], &["{}", "[]", "null"]);
}

#[test]
fn a_number_becomes_the_string_of_its_characters() {
    for text in ["1.10", "1e3", "-0", "2.50E-7", "12345678901234567890123", "0.1234567890123456789"] {
        check(&[(text, text.to_owned())], &[]);
        let nested = format!(r#"{{"a\"1":[null,"2\\",{text},true,7]}}"#);
        let items = Vec::from(["2\\", text, "true", "7"].map(String::from));
        check(&[(&nested, BTreeMap::from([("a\"1".to_owned(), items.clone())]))], &[]);
        let taken = Document::parse(nested.as_bytes()).unwrap().take_items("a\"1").unwrap();
        assert_eq!(Vec::from_iter(taken.into_iter().map(|item| item.read::<String>().unwrap())), items);
    }
}

#[test]
fn nested_values_are_converted_and_nulls_are_absent() {
    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default)]
    struct Outer {
        count: u8,
        names: Vec<String>,
        sizes: BTreeMap<u8, Option<i64>>,
        #[serde(flatten)]
        rest: BTreeMap<String, Value>,
    }
    let text = r#"{"count":null,"names":[1,null,"b"],"sizes":{"1":"2","3":null},"x":["5",null],"y":null}"#;
    let expected = Outer {
        count: 0,
        names: vec!["1".into(), "b".into()],
        sizes: [(1, Some(2))].into(),
        rest: [("x".into(), json!(["5", null]))].into(),
    };
    let last = Outer { count: 2, ..Outer::default() };
    check(&[(text, expected), (r#"{"count":1,"count":2}"#, last)], &["[]", r#"{"names":"a"}"#, "{} x"]);
}

#[test]
fn enums() {
    #[derive(Debug, PartialEq, Deserialize)]
    enum Choice {
        Plain,
        Sized(u8),
    }
    check(&[(r#""Plain""#, Choice::Plain), (r#"{"Sized":"3"}"#, Choice::Sized(3))], &[r#""x""#, r#"{"Sized":null}"#]);
}

#[test]
fn the_number_of_values_is_limited_and_strings_count_once() {
    let list = |item: &str, count: usize| format!("[{}]", vec![item; count].join(","));
    assert!(parse(list("0", MAX_VALUES).as_bytes()).is_ok());
    for text in [list("0", MAX_VALUES + 1), list(r#"{"":0}"#, MAX_VALUES / 10)] {
        assert!(parse(text.as_bytes()).unwrap_err().to_string().starts_with("the document is too large"));
    }
    assert!(parse(format!(r#""\"{}""#, "{".repeat(MAX_VALUES)).as_bytes()).is_ok());
}

#[test]
fn base64_needs_no_padding() {
    for text in ["eA==", "eA", "eB"] {
        assert_eq!(decode_base64(text).unwrap(), b"x");
    }
    for text in ["e", "e A", "-_8="] {
        assert!(decode_base64(text).is_err(), "{text}");
    }
}
