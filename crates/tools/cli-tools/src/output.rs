//! The choice between output for people and output for scripts.

/// The value of `--output`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    /// For people
    #[default]
    #[value(alias = "text")]
    Table,
    /// One JSON document, for scripts
    Json,
}
