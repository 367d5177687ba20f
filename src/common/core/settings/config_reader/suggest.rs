//! Suggests valid keys for an unknown one.

/// Only this many characters of an unknown key are compared.
const MAX_KEY_LEN: usize = 64;

/// Returns the error message for `key`, which is none of the `valid` keys of its section.
pub(super) fn describe_unknown_key(key: &str, valid: &[&str]) -> String {
    let key: String = key.to_lowercase().chars().take(MAX_KEY_LEN).collect();
    let mut valid = valid.to_vec();
    valid.sort_unstable();
    let all = valid.join(", ");
    valid.sort_by_cached_key(|valid| strsim::damerau_levenshtein(&key, valid));
    if let Some(misspelled) = valid.iter().find(|valid| is_typo(&key, valid)) {
        return format!("unknown key, did you mean `{misspelled}`?");
    }
    match valid.iter().find(|valid| has_common_word(&key, valid)) {
        Some(related) => format!("unknown key, did you mean `{related}`? (valid keys here: {all})"),
        None => format!("unknown key (valid keys here: {all})"),
    }
}

/// Whether `given` is a misspelling of `valid`, with at most about one edit per four characters.
fn is_typo(given: &str, valid: &str) -> bool {
    strsim::damerau_levenshtein(given, valid) <= ((valid.len() + 1) / 4).max(1)
}

/// Whether a word of `given` starts a word of `valid`, as `cert` does in `certificate_lifetime`.
fn has_common_word(given: &str, valid: &str) -> bool {
    given
        .split(['_', '-', '.', ' '])
        .filter(|word| word.len() >= 3)
        .any(|word| valid.split('_').any(|other| other.starts_with(word)))
}
