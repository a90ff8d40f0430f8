//! The names of functions and of their instances.

use std::fmt;
use std::str::FromStr;

use crate::Invalid;

/// The longest part of a name. Each part becomes the name of a directory.
const MAX_PART_BYTES: usize = 200;

/// `tenant/namespace/name`. Each part is safe as a file name and as a segment of a URL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FunctionName {
    tenant: String,
    namespace: String,
    name: String,
}

/// `tenant/namespace/name:id`, the key of the assignments topic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InstanceName {
    pub function: FunctionName,
    /// Counts from 0 to the parallelism, which it excludes.
    pub id: u32,
}

impl FunctionName {
    /// # Errors
    /// A part is empty, too long or only dots, or has a character other than letters, digits and `-_=:.`.
    pub fn new(tenant: &str, namespace: &str, name: &str) -> Result<Self, Invalid> {
        check_part("tenant", tenant)?;
        check_part("namespace", namespace)?;
        check_part("function name", name)?;
        Ok(Self { tenant: tenant.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() })
    }

    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    /// The namespace without its tenant.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn instance(&self, id: u32) -> InstanceName {
        InstanceName { function: self.clone(), id }
    }
}

pub(crate) fn check_part(what: &str, part: &str) -> Result<(), Invalid> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_=:.".contains(&byte);
    if part.len() > MAX_PART_BYTES || part.bytes().all(|byte| byte == b'.') || !part.bytes().all(allowed) {
        let shown: String = part.chars().take(MAX_PART_BYTES).collect();
        return Invalid::because(format!(
            "Invalid {what} {shown:?}: expected 1 to {MAX_PART_BYTES} letters, digits or characters of `-_=:.`"
        ));
    }
    Ok(())
}

impl fmt::Display for FunctionName {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}/{}/{}", self.tenant, self.namespace, self.name)
    }
}

impl FromStr for FunctionName {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text.splitn(4, '/').collect::<Vec<_>>()[..] {
            [tenant, namespace, name] => Self::new(tenant, namespace, name),
            _ => Invalid::because("Fully qualified function names (FQFNs) must be of the form tenant/namespace/name"),
        }
    }
}

impl fmt::Display for InstanceName {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}:{}", self.function, self.id)
    }
}

impl FromStr for InstanceName {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text.rsplit_once(':').map(|(function, id)| (function, id.parse())) {
            Some((function, Ok(id))) => Ok(Self { function: function.parse()?, id }),
            _ => Invalid::because("The name of an instance must be of the form tenant/namespace/name:id"),
        }
    }
}
