//! The conventional proxy environment variables, and the syntax of `NO_PROXY`.

use warren_core::net::destination::{DestinationError, DestinationPattern};

/// The name and value of the first variable that names a proxy for HTTPS. The value may contain a
/// password.
pub fn proxy_url() -> Option<(&'static str, String)> {
    first_set_variable(&["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"])
}

/// Like [`proxy_url`], but `None` if `NO_PROXY` lists this server.
pub fn proxy_url_for(host: &str, port: u16) -> Option<(&'static str, String)> {
    let (bypass, _) = parse_no_proxy(&no_proxy().unwrap_or_default());
    if bypass
        .iter()
        .any(|pattern| pattern.matches(host, None, port))
    {
        return None;
    }

    proxy_url()
}

/// The value of `NO_PROXY` or `no_proxy`.
pub fn no_proxy() -> Option<String> {
    first_set_variable(&["NO_PROXY", "no_proxy"]).map(|(_, value)| value)
}

/// Parses a list separated by commas or spaces. Returns the patterns and the unsupported entries.
pub fn parse_no_proxy(list: &str) -> (Vec<DestinationPattern>, Vec<String>) {
    let mut patterns = Vec::new();
    let mut ignored = Vec::new();
    for entry in list.split([',', ' ']).filter(|entry| !entry.is_empty()) {
        if add_no_proxy_entry(&mut patterns, entry).is_err() {
            ignored.push(entry.to_owned());
        }
    }
    (patterns, ignored)
}

/// Adds the patterns for `entry` that `patterns` lacks. As in curl, `corp` and `.corp` both match
/// that name and its subdomains. Any other entry is a destination pattern.
///
/// # Errors
///
/// Fails if `entry` is not a valid [`DestinationPattern`].
pub fn add_no_proxy_entry(
    patterns: &mut Vec<DestinationPattern>,
    entry: &str,
) -> Result<(), DestinationError> {
    let (name, subdomains) = match entry.strip_prefix('.') {
        Some(name) => (name, Some(format!("*{entry}").parse()?)),
        None => (entry, format!("*.{entry}").parse().ok()),
    };
    for pattern in std::iter::once(name.parse::<DestinationPattern>()?).chain(subdomains) {
        if !patterns.contains(&pattern) {
            patterns.push(pattern);
        }
    }
    Ok(())
}

/// Returns the name and value of the first of these environment variables that is set and not
/// blank.
fn first_set_variable(names: &[&'static str]) -> Option<(&'static str, String)> {
    names.iter().find_map(|&name| {
        Some((
            name,
            std::env::var(name)
                .ok()
                .filter(|value| !value.trim().is_empty())?,
        ))
    })
}
