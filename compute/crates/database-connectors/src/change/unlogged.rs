//! The message properties with which a source with `topic.mode=database` tells a copy what no log has.
//!
//! A sink that does not know them ignores them. Their version is that of the message's [`Stamp`](super::transaction::Stamp).

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::drift::Name;

/// In a change of a PostgreSQL table that is a partition, or may have been one: [`Partitioning`].
pub(crate) const PARTITIONS: &str = "hulse.partitions";
/// In an update or delete of MySQL: the list of each [`ForeignKey`] through which it can cascade.
pub(crate) const CASCADES: &str = "hulse.cascades";
/// In a delete of MySQL, with the value `true`: the binlog may have it twice, so a copy may lack the row.
pub(crate) const MAY_REPEAT: &str = "hulse.may-repeat";
/// In a message that belongs to no transaction: a list with the name and the last value of PostgreSQL's sequences.
pub(crate) const SEQUENCES: &str = "hulse.sequences";

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Partitioning {
    /// The root of the partition tree comes first, and the table that has the row comes last.
    pub levels: Vec<Level>,
    /// The partitioned tables of other trees that have the same columns, so that it may have left one of them.
    pub others: Vec<Name>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Level {
    pub table: Name,
    /// What follows `PARTITION OF parent`. The root has none.
    pub bound: Option<String>,
    /// For a partitioned table, `r`, `l` or `h`, and the columns of its key. An expression is `None`.
    pub key: Option<(char, Vec<Option<String>>)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ForeignKey {
    pub name: String,
    pub child: Name,
    pub columns: Vec<String>,
    pub parent: Name,
    pub referenced: Vec<String>,
    pub on_delete: Reaction,
    pub on_update: Reaction,
}

/// What a foreign key does to the rows of its child. InnoDB has no `SET DEFAULT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reaction {
    Restrict,
    Cascade,
    SetNull,
}

impl ForeignKey {
    pub(crate) fn changes_rows(&self) -> bool {
        (self.on_delete, self.on_update) != (Reaction::Restrict, Reaction::Restrict)
    }
}

pub(crate) fn parse<T: DeserializeOwned>(name: &str, property: &str) -> Result<T, connector::Error> {
    serde_json::from_str(property).map_err(|_| connector::Error::Rejected(format!("the property {name} is invalid")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check<T: Serialize + DeserializeOwned>(golden: &str) -> T {
        let parsed: T = parse("", golden).unwrap();
        assert_eq!(connector::json!(parsed), golden.parse::<connector::Value>().unwrap());
        parsed
    }

    #[test]
    fn the_stored_forms() {
        let names = ["hulse.partitions", "hulse.cascades", "hulse.may-repeat", "hulse.sequences"];
        assert_eq!([PARTITIONS, CASCADES, MAY_REPEAT, SEQUENCES], names);
        let partitioning: Partitioning = check(
            r#"{"levels":[{"table":["s","t"],"bound":null,"key":["r",["day",null]]},
                {"table":["s","p"],"bound":"DEFAULT","key":null}],"others":[["s","u"]]}"#,
        );
        assert_eq!(partitioning.levels[0].key, Some(('r', vec![Some("day".into()), None])));
        let keys: Vec<ForeignKey> = check(
            r#"[{"name":"k","child":["s","c"],"columns":["p"],"parent":["s","p"],"referenced":["id"],
                 "on_delete":"set_null","on_update":"cascade"}]"#,
        );
        assert_eq!((keys[0].on_delete, keys[0].on_update), (Reaction::SetNull, Reaction::Cascade));
        assert_eq!(check::<Reaction>(r#""restrict""#), Reaction::Restrict);
        assert_eq!(check::<Vec<(Name, i64)>>(r#"[[["s","ids"],200]]"#), [(("s".into(), "ids".into()), 200)]);
    }
}
