//! The limits that keep the memory and time of schema operations linear in their input. `docs/reference/limits.md` lists them.

/// Maximum number of JSON values in one definition. A record field takes about five.
pub(super) const MAX_VALUES: usize = 200_000;

/// Maximum size of a type name with its namespace, of a field name and of an enum symbol. Every type inherits and every
/// comparison repeats its namespace, so a long one would multiply the work.
pub(super) const MAX_NAME_BYTES: usize = 512;

/// Maximum depth to which two schemas are compared, whether types are nested inline or by name.
pub(super) const MAX_DEPTH: usize = 256;

/// Maximum steps to compare two definitions in one direction. The largest schemas in use need some ten thousand.
pub(super) const MAX_COMPARISON_STEPS: usize = 1_000_000;

/// Maximum steps to check one schema against all earlier versions.
pub(super) const MAX_CHECK_STEPS: usize = 20_000_000;

/// Maximum number of versions of one schema. Each stored version lists all earlier ones.
pub(super) const MAX_VERSIONS: usize = 10_000;

/// Maximum total size of the versions that are returned together.
pub(super) const MAX_LISTED_BYTES: usize = 16 << 20;

/// Maximum size of a subject's schema together with all that it refers to.
pub(super) const MAX_RESOLVED_BYTES: usize = 1 << 20;

/// Maximum number of other schemas that a subject's schema uses, directly or not.
pub(super) const MAX_IMPORTS: usize = 100;

/// Maximum size of the index of a namespace's subjects, which a broker holds in memory.
pub(super) const MAX_INDEX_BYTES: usize = 10_000_000;

/// Maximum size of one subject, and of an index without pages. With every version soft-deleted, ZooKeeper still takes it.
pub(super) const MAX_NODE_BYTES: usize = 800_000;

/// Why a definition cannot be used.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Problem {
    /// It breaks the rules of its format, or is not compatible.
    Invalid(String),
    /// It exceeds a limit, so nothing is known about it.
    TooLarge(String),
}

impl Problem {
    pub(super) fn into_text(self) -> String {
        let (Problem::Invalid(text) | Problem::TooLarge(text)) = self;
        text
    }

    pub(super) fn too_complex() -> Self {
        Problem::TooLarge("the schemas are too complex to be compared".to_owned())
    }
}

impl From<String> for Problem {
    fn from(text: String) -> Self {
        Problem::Invalid(text)
    }
}

impl From<&str> for Problem {
    fn from(text: &str) -> Self {
        Problem::Invalid(text.to_owned())
    }
}

/// The steps that an operation may still take.
pub(super) struct Work {
    pub(super) steps_left: usize,
}

impl Work {
    pub(super) fn for_check() -> Self {
        Self { steps_left: MAX_CHECK_STEPS }
    }

    pub(super) fn spend(&mut self, steps: usize) -> Result<(), Problem> {
        self.steps_left = self.steps_left.checked_sub(steps).ok_or_else(Problem::too_complex)?;
        Ok(())
    }
}

pub(super) fn check_name_size(bytes: usize) -> Result<(), Problem> {
    if bytes > MAX_NAME_BYTES {
        return Err(Problem::TooLarge(format!("a name has {bytes} bytes, but the limit is {MAX_NAME_BYTES}")));
    }
    Ok(())
}
