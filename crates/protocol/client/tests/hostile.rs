//! Tests with arbitrary text: no parser panics, and no error message repeats input that may be a secret.

use client::fuzz;
use proptest::prelude::*;

proptest! {
    #[test]
    fn random_bytes_cause_no_panic(input in prop::collection::vec(any::<u8>(), 0..200)) {
        fuzz::client_settings(&input);
    }

    #[test]
    fn nearly_valid_input_causes_no_panic(kind in 0u8..3, text in "(pulsar(\\+ssl)?://|tlsCertFile:|file:|data:|exec:|a=|\\{\"issuerUrl\":\"http:)?[a-z:/,=\\\\\\[\\]%\"{}0-9 -]{0,40}") {
        fuzz::client_settings(&[&[kind], text.as_bytes()].concat());
    }
}

#[test]
fn the_name_of_a_parameter_is_no_secret() {
    fuzz::client_settings(b"\x02tlsCertFile:");
}
