//! A page has consecutive records of one broker and one stream. This is its stored format.
//!
//! Its node is `/hulse/audit-1/STREAM/LAST-FIRST-COUNT-BYTES-BROKER`, and has one line of JSON for each record, compressed
//! with zlib. `FIRST` and `LAST` are numbers of records, and `BYTES` is the size of the node. So a listing tells what to
//! read and what to delete.
//!
//! A node never changes, so a write can be repeated. A page that has grown gets a new node, which supersedes the others
//! with its `FIRST` and `BROKER`.

use std::io::{self, Read as _};

use flate2::Compression;
use flate2::bufread::{ZlibDecoder, ZlibEncoder};
use metadata::{MetadataError, MetadataStore};

use crate::{Record, Stream};

const ROOT: &str = "/hulse/audit-1";

/// A page of this size takes no further record. It usually fits a buffer of 64 KiB.
const FULL_BYTES: usize = 60 << 10;

/// No page is as large, not even with the largest record at its end.
const MAX_DECODED_BYTES: u64 = 1 << 20;

/// A page in memory.
#[derive(Clone)]
pub(crate) struct Page {
    pub(crate) outline: Outline,
    pub(crate) lines: Vec<u8>,
    /// The node in which it was last stored.
    pub(crate) stored: Option<PageNode>,
}

/// Says which records a page has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outline {
    pub(crate) broker: String,
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) count: u64,
}

/// A node of the metadata store, with what its name says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PageNode {
    pub(crate) path: String,
    pub(crate) outline: Outline,
    pub(crate) bytes: u64,
}

/// Returns the nodes of some streams, newest first. A node precedes those that it supersedes.
pub(crate) async fn list(store: &dyn MetadataStore, streams: &[Stream]) -> Result<Vec<PageNode>, MetadataError> {
    let mut nodes = Vec::new();
    for stream in streams {
        let parent = parent(*stream);
        nodes.extend(store.children(&parent).await?.iter().filter_map(|name| PageNode::parse(&parent, name)));
    }
    nodes.sort_by_key(|node| std::cmp::Reverse(node.outline.last));
    Ok(nodes)
}

/// Returns the records in the value of a node.
pub(crate) fn decode(value: &[u8]) -> io::Result<Vec<Record>> {
    let mut lines = Vec::new();
    ZlibDecoder::new(value).take(MAX_DECODED_BYTES).read_to_end(&mut lines)?;
    Ok(parse_lines(&lines)?)
}

impl Page {
    pub(crate) fn new(broker: String, first: u64) -> Page {
        Page { outline: Outline { broker, first, last: first, count: 0 }, lines: Vec::new(), stored: None }
    }

    pub(crate) fn push(&mut self, record: &Record) {
        serde_json::to_writer(&mut self.lines, record).expect("numbers and strings always encode");
        self.lines.push(b'\n');
        self.outline.last = record.number;
        self.outline.count += 1;
        if self.is_full() {
            self.lines.shrink_to_fit();
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.lines.len() >= FULL_BYTES
    }

    /// Returns the number of its records that are only in memory.
    pub(crate) fn unstored(&self) -> u64 {
        self.outline.count - self.stored.as_ref().map_or(0, |node| node.outline.count)
    }

    pub(crate) fn records(&self) -> Vec<Record> {
        parse_lines(&self.lines).expect("`push` has encoded them")
    }

    /// Returns the node for the page as it is now, and its value.
    pub(crate) fn encode(&self, stream: Stream) -> (PageNode, Vec<u8>) {
        let mut value = Vec::new();
        ZlibEncoder::new(&self.lines[..], Compression::new(3)).read_to_end(&mut value).expect("memory does not fail");
        let Outline { broker, first, last, count } = &self.outline;
        let bytes = value.len() as u64;
        let path = format!("{}/{last}-{first}-{count}-{bytes}-{broker}", parent(stream));
        (PageNode { path, outline: self.outline.clone(), bytes }, value)
    }
}

impl Outline {
    /// Identifies the page, however far it has grown.
    pub(crate) fn id(&self) -> String {
        format!("{}-{}", self.first, self.broker)
    }

    pub(crate) fn has_expired(&self, now_us: u64, retention_us: u64) -> bool {
        now_us.saturating_sub(self.last) > retention_us
    }
}

impl PageNode {
    fn parse(parent: &str, name: &str) -> Option<PageNode> {
        let mut parts = name.splitn(5, '-');
        let mut number = || parts.next()?.parse::<u64>().ok();
        let [last, first, count, bytes] = [number()?, number()?, number()?, number()?];
        let outline = Outline { broker: parts.next()?.to_owned(), first, last, count };
        Some(PageNode { path: format!("{parent}/{name}"), outline, bytes })
    }
}

fn parent(stream: Stream) -> String {
    let name = match stream {
        Stream::Changes => "changes",
        Stream::BulkChanges => "bulk-changes",
        Stream::RefusedChanges => "refused-changes",
        Stream::Views => "views",
        Stream::BulkViews => "bulk-views",
        Stream::Logins => "logins",
        Stream::Refusals => "refusals",
    };
    format!("{ROOT}/{name}")
}

fn parse_lines(lines: &[u8]) -> serde_json::Result<Vec<Record>> {
    serde_json::Deserializer::from_slice(lines).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN_NAME: &str = "9-7-2-67-node-1:8080";
    const GOLDEN_VALUE: &[u8] = b"\
        \x78\x9c\xab\x56\xca\x2b\xcd\x4d\x4a\x2d\x52\xb2\x32\xd7\x51\xca\x4d\x2d\x2e\x4e\x4c\x4f\x55\xb2\x52\xca\
        \xc9\x4f\xcf\xcc\x53\xd2\x51\x4a\xcb\x4c\xcd\x49\x29\x56\xb2\xaa\x56\x2a\xca\xcf\x01\x49\x24\x16\x14\x28\
        \xd5\xd6\x72\x55\xc3\xb5\x59\x92\xa2\x0d\x00\xda\xa5\x23\xf7";

    #[test]
    fn the_golden_page_is_read() {
        let mut page = Page::new("node-1:8080".to_owned(), 7);
        for number in [7, 9] {
            let fields = [("role".into(), "app".into())].into();
            page.push(&Record { number, message: "login".into(), fields, tenants: Default::default() });
        }
        let parse = |name| PageNode::parse("/hulse/audit-1/logins", name).unwrap();
        assert_eq!(parse(GOLDEN_NAME).outline, page.outline);
        assert_eq!(decode(GOLDEN_VALUE).unwrap(), page.records());

        let (node, mut value) = page.encode(Stream::Logins);
        assert_eq!(parse(node.path.rsplit_once('/').unwrap().1), node);
        assert_eq!(decode(&value).unwrap(), page.records());
        value[20] ^= 1;
        assert!(decode(&value).is_err());
    }
}
