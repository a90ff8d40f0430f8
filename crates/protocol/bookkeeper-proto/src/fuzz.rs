//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use bytes::{Bytes, BytesMut};

use crate::ledger_path::parse_ledger_path;
use crate::wire::{
    Availability, FrameSplitter, Output, decode_request, decode_response, encode_request, encode_response,
};
use crate::{BookieId, Cookie, DigestType, Digester, EntryBuf, EntryView, LedgerManager, LedgerMetadata, ServiceInfo};

/// Decodes BookKeeper's ledger metadata, entries, cookies and paths. Whatever is accepted can be encoded and decoded
/// again.
pub fn bookkeeper_formats(input: &[u8]) {
    if let Ok(metadata) = LedgerMetadata::decode(input) {
        assert_eq!(LedgerMetadata::decode(&metadata.encode()), Ok(metadata));
    }
    for version in 1..=3 {
        let _ =
            LedgerMetadata::decode(&[format!("BookieMetadataFormatVersion\t{version}\n").as_bytes(), input].concat());
    }
    for digest in [DigestType::Crc32, DigestType::Hmac, DigestType::Crc32c, DigestType::Dummy] {
        let bytes = Bytes::copy_from_slice(input);
        if let Ok(view) = EntryView::parse(bytes.clone(), digest) {
            let _ = view.check_digest(&Digester::new(digest, b"password"));
            let again = EntryBuf::verbatim(bytes).expect("what has a header and a digest has a header");
            assert_eq!(again.header(), view.header);
        }
    }
    for bytes in [input.to_vec(), [b"5\n", input].concat()] {
        if let Ok(cookie) = Cookie::decode(&bytes) {
            assert_eq!(Cookie::decode(cookie.encode().as_bytes()).as_ref(), Ok(&cookie));
        }
    }
    if let Ok(Some(info)) = ServiceInfo::decode(input) {
        let _ = ServiceInfo::decode(&info.encode());
    }
    let _ = crate::label::LabelKey::new(b"secret").find(crate::LedgerId(7), input);
    let _ = (crate::identity::Greeting::parse(input), crate::identity::Claim::parse(input));
    let _ = LedgerManager::of_layout(input);
    let _ = std::str::from_utf8(input).map(|text| (parse_ledger_path(text), BookieId::parse(text)));
}

/// Decodes BookKeeper's request and response frames. Whatever is accepted keeps its meaning when it is encoded again.
pub fn bookkeeper_wire(input: &[u8]) {
    let frame = Bytes::copy_from_slice(input);
    if let Ok(request) = decode_request(frame.clone()) {
        let mut out = Output::default();
        // Some versions and flags can be decoded but not encoded.
        if request.envelope.is_supported() && encode_request(&request, &mut out).is_ok() {
            assert_eq!(decode_request(cut(&out)), Ok(request));
        }
    }
    if let Ok(response) = decode_response(frame) {
        let mut out = Output::default();
        if response.envelope.is_supported() && encode_response(response.envelope, &response.response, &mut out).is_ok()
        {
            let again = decode_response(cut(&out));
            assert_eq!(again.map(|again| again.response.status()), Ok(response.response.status()));
        }
    }
    if let Ok(list) = Availability::decode(input) {
        assert_eq!(Availability::decode(&list.encode()), Ok(list));
    }
    let mut buffer = BytesMut::from(input);
    let cutter = FrameSplitter::new(1 << 16);
    while let Ok(Some(frame)) = cutter.next_frame(&mut buffer) {
        let _ = decode_request(frame);
    }
}

fn cut(out: &Output) -> Bytes {
    let mut bytes = BytesMut::from(&out.to_bytes()[..]);
    let frame = FrameSplitter::new(usize::MAX).next_frame(&mut bytes).expect("there is no limit");
    frame.expect("what was encoded is a whole frame")
}
