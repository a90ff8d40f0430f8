//! mTLS authentication: extracts the role from a client's certificate.

use tls::der::{Der, OBJECT_ID, SEQUENCE, SET};

/// The object identifier of the common name attribute, 2.5.4.3, in DER.
const COMMON_NAME: [u8; 3] = [0x55, 0x04, 0x03];

/// Returns the common name (CN) of the certificate's subject. If there are several, it is the last in the encoding,
/// which is the first in the usual text form of the name.
///
/// The certificate must have been verified by TLS, because this function does not check its signature.
pub(crate) fn common_name(certificate: &[u8]) -> Option<String> {
    let mut body = Der(certificate).expect(SEQUENCE)?.expect(SEQUENCE)?;
    // The version is optional. It is followed by serial number, algorithm, issuer, validity and subject.
    let (tag, _) = body.element()?;
    for _ in 0..if tag == 0xa0 { 4 } else { 3 } {
        body.element()?;
    }
    let mut subject = body.expect(SEQUENCE)?;
    let mut found = None;
    while let Some(mut parts) = subject.expect(SET) {
        while let Some(mut part) = parts.expect(SEQUENCE) {
            if part.expect(OBJECT_ID)?.0 == COMMON_NAME {
                let (kind, value) = part.element()?;
                found = Some(text(kind, value)?);
            }
        }
    }
    found.filter(|name| !name.trim().is_empty())
}

fn text(kind: u8, value: &[u8]) -> Option<String> {
    match kind {
        // UTF8String, PrintableString, TeletexString (only its ASCII subset is unambiguous), IA5String.
        0x0c | 0x13 | 0x14 | 0x16 => String::from_utf8(value.to_vec()).ok(),
        // BMPString
        0x1e => {
            let units: Vec<u16> =
                value.chunks(2).map(|unit| unit.iter().fold(0, |all, byte| all << 8 | u16::from(*byte))).collect();
            String::from_utf16(&units).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};

    use super::*;

    fn certificate(names: Vec<(DnType, DnValue)>) -> Vec<u8> {
        let mut subject = DistinguishedName::new();
        names.into_iter().for_each(|(kind, value)| subject.push(kind, value));
        let mut params = CertificateParams::default();
        params.distinguished_name = subject;
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    #[test]
    fn the_role_is_the_common_name() {
        let of = |text: &str| DnValue::Utf8String(text.to_owned());
        let printable = DnValue::PrintableString("reader".try_into().unwrap());
        let wide = DnValue::BmpString("Lesér".try_into().unwrap());
        for (names, expected) in [
            (vec![(DnType::CommonName, of("reader"))], Some("reader")),
            (
                vec![
                    (DnType::CountryName, of("DE")),
                    (DnType::CommonName, printable),
                    (DnType::OrganizationName, of("x")),
                ],
                Some("reader"),
            ),
            (vec![(DnType::CommonName, wide)], Some("Lesér")),
            (vec![(DnType::CommonName, of("a,CN=admin"))], Some("a,CN=admin")),
            (vec![(DnType::OrganizationName, of("admin"))], None),
            (vec![(DnType::CommonName, of(""))], None),
            (vec![], None),
        ] {
            assert_eq!(common_name(&certificate(names)).as_deref(), expected);
        }
    }

    #[test]
    fn a_corrupt_certificate_does_not_panic() {
        let whole = certificate(vec![(DnType::CommonName, DnValue::Utf8String("reader".to_owned()))]);
        for len in 0..whole.len() {
            assert_eq!(common_name(&whole[..len]), None);
        }
        proptest!(|(at in 0..whole.len(), byte: u8, any: Vec<u8>)| {
            let mut corrupt = whole.clone();
            corrupt[at] = byte;
            let _ = common_name(&corrupt);
            let _ = common_name(&any);
        });
    }
}
