//! Rejects XML documents that could declare entities.

/// Returns whether an XML document may contain a DOCTYPE, which would allow entity expansion
/// attacks. Also returns `true` if there is a NUL byte, because UTF-16 text could hide a DOCTYPE.
pub(crate) fn may_have_doctype(text: &[u8]) -> bool {
    const DOCTYPE: &[u8] = b"<!DOCTYPE";
    text.contains(&0) || text.windows(DOCTYPE.len()).any(|part| part == DOCTYPE)
}
