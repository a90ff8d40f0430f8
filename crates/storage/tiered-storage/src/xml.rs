//! Reads single fields from the small, flat XML responses of S3 and STS that `object_store` has no calls for.

use quick_xml::Reader;
use quick_xml::events::Event;

/// Returns the content of each outermost element `name`, up to the first error in the document.
pub(crate) fn elements<'a>(xml: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    // The reader's positions do not count a byte order mark.
    let xml = xml.trim_start_matches('\u{feff}');
    let mut reader = Reader::from_str(xml);
    std::iter::from_fn(move || {
        loop {
            match reader.read_event().ok()? {
                Event::Start(start) if start.local_name().as_ref() == name => {
                    let content = reader.read_to_end(start.name()).ok()?;
                    return xml.get(content.start as usize..content.end as usize);
                }
                Event::Eof => return None,
                _ => {}
            }
        }
    })
}

/// Returns the text of the first element `name`.
pub(crate) fn text(xml: &str, name: &str) -> Option<String> {
    Some(quick_xml::escape::unescape(elements(xml, name).next()?.trim()).ok()?.into_owned())
}

/// Shortens an error message to one line, and an XML response in it to its code and message. The rest of a response may
/// repeat the request with its access key and session token.
pub(crate) fn shortened(message: &str) -> String {
    let (before, response) = message.split_at(message.find('<').unwrap_or(message.len()));
    let fields: Vec<String> = ["Code", "Message"].iter().filter_map(|name| text(response, name)).collect();
    let whole = format!("{before}{}", fields.join(": "));
    whole.lines().next().unwrap_or_default().trim_end_matches([' ', ':']).chars().take(500).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_comments_and_character_references_are_understood() {
        let page =
            "\u{feff}<R><!-- <Key>no</Key> --><U a=\"1\"><Key>a&#x2B;&#39;&amp;lt;</Key></U><U><Key>b</Key></U></R>";
        assert_eq!(Vec::from_iter(elements(page, "U").filter_map(|upload| text(upload, "Key"))), ["a+'&lt;", "b"]);
    }

    #[test]
    fn an_error_loses_the_echo_of_the_request() {
        let message = "403 Forbidden: <?xml version=\"1.0\"?>\n<Error><Code>SignatureDoesNotMatch</Code>\
                       <Message>Check your key &amp; method.</Message><AWSAccessKeyId>AKIA</AWSAccessKeyId>\
                       <CanonicalRequest>x-amz-security-token:TOKEN</CanonicalRequest></Error>";
        assert_eq!(shortened(message), "403 Forbidden: SignatureDoesNotMatch: Check your key & method.");
        assert_eq!(shortened("connection refused"), "connection refused");
    }
}
