//! Feeds the inputs of [`crate::fuzz`] to the parsers of the binlog.

use connector::values::{Type, Value};

use super::catalogue::Catalogue;
use super::cells::{self, Decoder};
use super::charsets::Charsets;
use super::definition::{Column, Definition, Kind};
use super::event::Header;
use super::follower::{Effect, Follower, Position};
use super::gtid::Gtids;
use crate::change::settings::Settings;
use crate::reader::Reader;

pub(crate) fn follow(settings: &Settings, input: &[u8], mut each: impl FnMut(&Type, &Value<'_>)) -> Option<()> {
    let catalogue = Catalogue { server_charset: "utf8mb4".into(), ..Catalogue::default() };
    let position = Position { file: "binlog.000001".into(), offset: 4, created: None, gtids: None };
    let (mut follower, mut input) = (Follower::new(settings, position, catalogue), Reader(input));
    for end in 10.. {
        let (kind, length, mut effects) = (input.byte().ok()?, input.little_endian(2).ok()?, Vec::new());
        let body = input.take(length as usize).ok()?;
        follower.follow(Header { kind, end, ..Header::default() }, body, &mut effects).ok()?;
        for effect in &effects {
            let Effect::Publish { batch, .. } = effect else { continue };
            let mut images = Reader(&batch.images);
            while !images.0.is_empty() {
                batch
                    .layout
                    .decoder
                    .row(&mut images)
                    .ok()?
                    .iter()
                    .zip(batch.layout.decoder.types())
                    .for_each(|(value, of)| each(&of, value));
            }
        }
    }
    None
}

pub(crate) fn gtids(text: &str) {
    let Some(set) = Gtids::default().with(text) else { return };
    assert_eq!(Gtids::default().with(&set.to_string()), Some(set));
}

pub(crate) fn decode(input: &[u8], mut each: impl FnMut(&Type, &Value<'_>)) -> Option<()> {
    let ([choice, code, first, second], image) = input.split_first_chunk()?;
    let storage = cells::storage(&[1, *code, 2, *first, *second]).ok()?;
    let members = || vec!["a".to_owned(), "\"".to_owned()];
    let texts = ["utf8mb4", "binary", "utf16", "utf32", "gbk"].map(|charset| Kind::Text(charset.into()));
    let numbers = [Kind::Signed, Kind::Unsigned, Kind::Float, Kind::Decimal, Kind::Bit, Kind::Temporal];
    let others = [Kind::Enum(members()), Kind::Set(members()), Kind::Geometry, Kind::Uuid, Kind::Inet4, Kind::Inet6];
    let definition = |kind| Definition { columns: vec![Column { name: "c".into(), kind }], ..Definition::default() };
    let all = texts.into_iter().chain(numbers).chain(others).map(definition);
    let fitting: Vec<_> = all.filter(|definition| cells::fits(&storage, definition)).collect();
    let definition = fitting.get(usize::from(*choice).checked_rem(fitting.len())?)?;
    let decoder = Decoder::new(storage, definition, &Charsets::default()).ok()?;
    let not_null = [&[0], image].concat();
    decoder.row(&mut Reader(&not_null)).ok()?.iter().zip(decoder.types()).for_each(|(value, of)| each(&of, value));
    Some(())
}
