//! Recognizes the marks that the broker leaves when it translates the records of Confluent's serializers.

/// The property of a message whose key the broker has decoded. A record is then a JSON object.
pub const ORIGINAL_KEY: &str = "__original_key";

/// # Errors
/// The payload only stands for a value that the broker could not translate.
#[inline]
pub fn check_translated(payload: &[u8], properties: &[(String, String)]) -> Result<(), &'static str> {
    if payload == [0x80] && properties.iter().any(|(name, _)| name == "__untranslated_value") {
        return Err("the value's schema id is not in the topic's subject, or does not fit its batch: \
            import the id, or read the property __untranslated_value");
    }
    Ok(())
}
