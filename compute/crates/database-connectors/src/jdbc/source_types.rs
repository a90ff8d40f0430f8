//! Makes the sink of one table follow when a column of its source gets another type, or else stops it.
//!
//! The sink stores nothing, so it knows only the changes that it has seen since its start. A difference that the table
//! had before counts as its owner's choice, and is logged.

use connector::changes::TRANSACTION;
use connector::{Error, Record, values};

use super::ddl::Shape;
use super::dependants::Dependants;
use super::reshape::{self, Pair};
use super::row::{Layout, Table};
use super::{Options, Session};

const WAY_OUT: &str = "alter the column, or restart the sink without autoEvolve to keep its type";

/// What the table was last compared with.
#[derive(Default)]
pub(super) struct SourceTypes(Option<Seen>);

struct Seen {
    columns: Vec<values::Column>,
    /// The publish time of a change with these columns, in Unix milliseconds. A change from before it can still come
    /// from another partition, and must not convert the rows back.
    since_ms: u64,
}

/// What a change event tells about its table.
#[derive(Clone, Copy)]
struct Event<'a> {
    columns: &'a [values::Column],
    shape: Shape<'a>,
    published_ms: u64,
}

impl SourceTypes {
    /// Gives the table the types of the last of `records`, and converts its rows. It comes before their transaction.
    pub(super) async fn follow(
        &mut self,
        options: &Options,
        session: &mut dyn Session,
        layout: &mut Layout,
        records: &[Record],
    ) -> Result<(), Error> {
        let mapping = &options.mapping;
        let mut events = records.iter().filter_map(|record| Event::of(record, options, &layout.table));
        let Some(first) = events.next() else { return Ok(()) };
        let last = events.next_back().unwrap_or(first);
        let former = self.0.get_or_insert_with(|| {
            // The batch at which the sink has stopped comes again after a restart, and may begin with the former types.
            let known = if options.evolves { first } else { last };
            for pair in reshape::differences(&layout.table, known.shape, mapping) {
                let difference = reshape::describe(&layout.table, pair, mapping.dialect);
                tracing::warn!(difference, "a column keeps a type that differs from the source's");
            }
            known.seen()
        });
        if last.published_ms < former.since_ms || former.columns == last.columns {
            return Ok(());
        }
        *layout = options.layout(session, &options.table).await?;
        for pair in reshape::outdated(&layout.table, &former.columns, last.shape, mapping) {
            convert(options, session, &layout.table, last.shape, pair).await?;
        }
        *layout = options.layout(session, &options.table).await?;
        *former = last.seen();
        Ok(())
    }
}

impl<'a> Event<'a> {
    /// Returns `None` unless the record is a change of the one source whose rows `table` has.
    fn of(record: &'a Record, options: &Options, table: &Table) -> Option<Event<'a>> {
        let mapping = &options.mapping;
        let source =
            record.source_table().filter(|source| mapping.has_one_source && !table.stores_envelopes(source))?;
        if mapping.skips(record) || record.lacks_types() || record.property(TRANSACTION).is_some() {
            return None;
        }
        let published_ms = record.message.publish_time_ms();
        Some(Event { columns: &source.columns, shape: Shape::of(record)?, published_ms })
    }

    fn seen(self) -> Seen {
        Seen { columns: self.columns.to_vec(), since_ms: self.published_ms }
    }
}

async fn convert(
    options: &Options,
    session: &mut dyn Session,
    table: &Table,
    shape: Shape<'_>,
    pair: Pair<'_>,
) -> Result<(), Error> {
    let dialect = options.mapping.dialect;
    let stop = |why: &str| Error::Unavailable(format!("{}, {why}: {WAY_OUT}", reshape::describe(table, pair, dialect)));
    let change = dialect.reshape(table, shape, &[pair], None).filter(|_| options.evolves);
    let change = change.ok_or_else(|| stop("but autoEvolve is off"))?;
    let dependants = Dependants::read(session, dialect, table, &change).await?;
    match session.execute(&change.statement).await {
        Ok(()) => dependants.restore(options).await,
        // Such a column gets its type at the next truncation. Until then, what it cannot hold is a dead letter.
        Err(Error::Rejected(_)) if reshape::misfits(table, shape, &options.mapping).contains(&pair) => {}
        Err(error) => return Err(stop(&format!("and converting it fails ({error})"))),
    }
    Ok(())
}
