//! Suggests valid keys for an unknown one.

/// Only this many characters of an unknown key are compared.
const MAX_KEY_LEN: usize = 64;

/// Returns the error message for `key`, which is none of the `valid` keys of its section.
pub(super) fn describe_unknown_key(key: &str, valid: &[&str]) -> String {
    let key: String = key.to_lowercase().chars().take(MAX_KEY_LEN).collect();
    let mut valid = valid.to_vec();
    valid.sort_unstable();
    let all = valid.join(", ");

    // The reference writes nested keys with dots.
    if let Some((section, nested)) = key.split_once('.')
        && valid.contains(&section)
    {
        return format!("unknown key, did you mean `{nested}` under `{section}`?");
    }

    valid.sort_by_cached_key(|valid| strsim::damerau_levenshtein(&key, valid));
    if let Some(misspelled) = valid.iter().find(|valid| is_typo(&key, valid)) {
        return format!("unknown key, did you mean `{misspelled}`?");
    }

    match valid.iter().find(|valid| starts_alike(&key, valid)) {
        Some(related) => format!("unknown key, did you mean `{related}`? (valid keys here: {all})"),
        None => format!("unknown key (valid keys here: {all})"),
    }
}

/// Whether `given` is a misspelling of `valid`, with at most about one edit per four characters.
fn is_typo(given: &str, valid: &str) -> bool {
    strsim::damerau_levenshtein(given, valid) <= ((valid.len() + 1) / 4).max(1)
}

/// Whether the first word of `given` starts `valid`, as `cert` does `certificate_lifetime`. Keys that
/// share only a later word, such as `lifetime`, are different settings.
fn starts_alike(given: &str, valid: &str) -> bool {
    let first_word = given.split(['_', '-', '.', ' ']).next();
    first_word.is_some_and(|word| word.len() >= 3 && valid.starts_with(word))
}
