//! Recognition of CloudEvents attributes among a message's headers.

/// Returns the lowercase name of the attribute in a header, or `None` if the header is not an attribute.
///
/// Accepts the prefix of any protocol binding, because SDKs disagree on brokers that have no official one.
pub(super) fn attribute_name(header: &str) -> Option<String> {
    ["ce-", "ce_", "cloudEvents_", "cloudEvents:"].into_iter().find_map(|prefix| {
        let (start, name) = header.split_at_checked(prefix.len())?;
        start.eq_ignore_ascii_case(prefix).then(|| name.to_ascii_lowercase())
    })
}
