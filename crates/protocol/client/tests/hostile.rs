//! Tests with arbitrary text: no parser panics, and no error message repeats input that may be a secret.

use proptest::prelude::*;

#[path = "../fuzz/fuzz_targets/read_everything.rs"]
mod read_everything;

proptest! {
    #[test]
    fn bytes(input in prop::collection::vec(any::<u8>(), 0..200)) {
        read_everything::read_everything(&input);
    }

    #[test]
    fn almost_right(kind in 0u8..3, text in "(pulsar(\\+ssl)?://|tlsCertFile:|file:|data:|exec:|a=|\\{\"issuerUrl\":\"http:)?[a-z:/,=\\\\\\[\\]%\"{}0-9 -]{0,40}") {
        read_everything::read_everything(&[&[kind], text.as_bytes()].concat());
    }
}

#[test]
fn the_name_of_a_parameter_is_no_secret() {
    read_everything::read_everything(b"\x02tlsCertFile:");
}
