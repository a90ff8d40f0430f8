//! Arbitrary bytes as a request or response frame cause no panic and use bounded memory, and whatever is accepted keeps
//! its meaning when it is encoded again.
#![no_main]

use bookkeeper_proto::wire::{
    Availability, FrameCutter, Output, decode_request, decode_response, encode_request, encode_response,
};
use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let frame = Bytes::copy_from_slice(data);
    if let Ok(request) = decode_request(frame.clone()) {
        let mut out = Output::default();
        // Some versions and flags can be decoded but not encoded.
        if request.envelope.is_supported() && encode_request(&request, &mut out).is_ok() {
            assert_eq!(decode_request(cut(&out)), Ok(request));
        }
    }
    if let Ok(response) = decode_response(frame) {
        let mut out = Output::default();
        if response.envelope.is_supported() && encode_response(response.envelope, &response.response, &mut out).is_ok() {
            let again = decode_response(cut(&out));
            assert_eq!(again.map(|again| again.response.status()), Ok(response.response.status()));
        }
    }
    if let Ok(list) = Availability::decode(data) {
        assert_eq!(Availability::decode(&list.encode()), Ok(list));
    }
    let mut buffer = BytesMut::from(data);
    let cutter = FrameCutter::new(1 << 16);
    while let Ok(Some(frame)) = cutter.cut(&mut buffer) {
        let _ = decode_request(frame);
    }
});

fn cut(out: &Output) -> Bytes {
    let mut bytes = BytesMut::from(&out.to_bytes()[..]);
    let frame = FrameCutter::new(usize::MAX).cut(&mut bytes).expect("there is no limit");
    frame.expect("what was encoded is a whole frame")
}
