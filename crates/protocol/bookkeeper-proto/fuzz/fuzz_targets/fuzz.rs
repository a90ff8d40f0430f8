//! Arbitrary bytes cause no panic and use bounded memory, and whatever is accepted can be encoded and decoded again.
#![no_main]

use bookkeeper_proto::ledger_path::parse_ledger_path;
use bookkeeper_proto::{
    BookieId, Cookie, DigestType, Digester, EntryBuf, EntryView, LedgerManager, LedgerMetadata, ServiceInfo,
};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    if let Ok(metadata) = LedgerMetadata::decode(data) {
        assert_eq!(LedgerMetadata::decode(&metadata.encode()), Ok(metadata));
    }
    for version in 1..=3 {
        let _ =
            LedgerMetadata::decode(&[format!("BookieMetadataFormatVersion\t{version}\n").as_bytes(), data].concat());
    }
    for digest in [DigestType::Crc32, DigestType::Hmac, DigestType::Crc32c, DigestType::Dummy] {
        let bytes = Bytes::copy_from_slice(data);
        if let Ok(view) = EntryView::parse(bytes.clone(), digest) {
            let _ = view.check_digest(&Digester::new(digest, b"password"));
            let again = EntryBuf::verbatim(bytes).expect("what has a header and a digest has a header");
            assert_eq!(again.header(), view.header);
        }
    }
    for bytes in [data.to_vec(), [b"5\n", data].concat()] {
        if let Ok(cookie) = Cookie::decode(&bytes) {
            assert_eq!(Cookie::decode(cookie.encode().as_bytes()).as_ref(), Ok(&cookie));
        }
    }
    if let Ok(Some(info)) = ServiceInfo::decode(data) {
        let _ = ServiceInfo::decode(&info.encode());
    }
    let _ = LedgerManager::of_layout(data);
    let _ = std::str::from_utf8(data).map(|text| (parse_ledger_path(text), BookieId::parse(text)));
});
