//! What a URL asks for after its question mark.

use std::str::FromStr;
use std::time::Duration;

/// Why a parameter cannot be served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadParameter {
    #[error("Invalid {name} {value}")]
    Value { name: &'static str, value: String },
    #[error("{name} is not supported yet")]
    NotThere { name: &'static str },
}

/// Names and values, decoded.
pub struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub fn new(all: Vec<(String, String)>) -> Self {
        Self(all)
    }

    /// The names in `topics=a,b`.
    pub fn topics(&self) -> Vec<String> {
        let all = self.0.iter().filter(|(name, _)| name == "topics").flat_map(|(_, topics)| topics.split(','));
        all.filter(|topic| !topic.is_empty()).map(str::to_owned).collect()
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn number<T: FromStr>(&self, name: &'static str) -> Result<Option<T>, BadParameter> {
        let Some(value) = self.text(name) else { return Ok(None) };
        let number = value.parse().map_err(|_| BadParameter::Value { name, value: value.to_owned() })?;
        Ok(Some(number))
    }

    pub(crate) fn millis(&self, name: &'static str) -> Result<Option<Duration>, BadParameter> {
        Ok(self.number(name)?.map(Duration::from_millis))
    }

    /// As Java reads them: anything but `true` is false.
    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.text(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// One of the values that `choices` name.
    pub(crate) fn choice<T: Copy>(&self, name: &'static str, choices: &[(&str, T)]) -> Result<Option<T>, BadParameter> {
        let Some(value) = self.text(name) else { return Ok(None) };
        let found = choices.iter().find(|(choice, _)| *choice == value);
        found.map(|(_, choice)| Some(*choice)).ok_or_else(|| BadParameter::Value { name, value: value.to_owned() })
    }

    /// Refuses what would be ignored.
    pub(crate) fn without(&self, names: &[&'static str]) -> Result<(), BadParameter> {
        match names.iter().find(|name| self.text(name).is_some()) {
            Some(name) => Err(BadParameter::NotThere { name }),
            None => Ok(()),
        }
    }
}
