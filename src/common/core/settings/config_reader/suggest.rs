//! Suggests valid keys for an unknown one.

use std::collections::HashSet;

/// Maximum number of unknown keys that get a suggestion. Each suggestion searches the whole
/// document.
const MAX_KEYS_WITH_SUGGESTIONS: usize = 100;
const MAX_SUGGESTIONS: usize = 3;
/// Only this many characters of an unknown key are compared.
const MAX_KEY_LEN: usize = 64;

/// The keys that are valid in one section.
#[derive(Debug)]
pub(super) struct SectionKeys {
    pub(super) path: String,
    pub(super) keys: Vec<&'static str>,
}

#[derive(Debug)]
pub(super) struct UnknownKey {
    /// Index of the config error that reports this key.
    pub(super) problem: usize,
    /// Index of the section that contains this key.
    pub(super) section: usize,
    pub(super) key: String,
    /// The keys nested under this key, if its value is a mapping.
    pub(super) children: Vec<String>,
}

/// Returns "did you mean" hints for unknown keys, each with the index of the config error to append
/// it to.
pub(super) fn hints_for_unknown_keys(
    unknown: &[UnknownKey],
    sections: &[SectionKeys],
) -> Vec<(usize, String)> {
    let mut listed = HashSet::new();
    let hint = |unknown: &UnknownKey| {
        let (mut hint, is_certain) = suggest_key(unknown, sections);
        let section = &sections[unknown.section];
        if !is_certain && !section.keys.is_empty() && listed.insert(unknown.section) {
            hint += &format!(" (valid keys here: {})", section.keys.join(", "));
        }
        (unknown.problem, hint)
    };
    unknown
        .iter()
        .take(MAX_KEYS_WITH_SUGGESTIONS)
        .map(hint)
        .collect()
}

/// Returns a "did you mean" hint for an unknown key, and whether the match is close enough that the
/// error need not list all valid keys.
fn suggest_key(unknown: &UnknownKey, sections: &[SectionKeys]) -> (String, bool) {
    let section = &sections[unknown.section];
    let key = unknown
        .key
        .chars()
        .take(MAX_KEY_LEN)
        .collect::<String>()
        .to_lowercase();
    let mut by_similarity = section.keys.clone();
    let similarity = |valid: &str| strsim::normalized_damerau_levenshtein(&key, valid);
    by_similarity.sort_by(|a, b| similarity(b).total_cmp(&similarity(a)));

    let misspelled = by_similarity.iter().find(|valid| is_typo(&key, valid));
    if let Some(valid) = misspelled
        .copied()
        .or_else(|| section_with_same_keys(unknown, sections))
    {
        return (did_you_mean(vec![format!("`{valid}`")]), true);
    }
    let shared = |valid: &str| {
        split_words(&key)
            .filter(|a| split_words(valid).any(|b| is_similar_word(a, b)))
            .count()
    };
    let most_shared = by_similarity
        .iter()
        .map(|valid| shared(valid))
        .max()
        .unwrap_or_default();
    let related = by_similarity
        .iter()
        .filter(|valid| most_shared > 0 && shared(valid) == most_shared);
    let misplaced = suggest_other_sections(&key, &section.path, sections);
    let is_certain = most_shared > 0 && most_shared == split_words(&key).count();
    let suggestions: Vec<_> = misplaced
        .chain(related.map(|valid| format!("`{valid}`")))
        .collect();
    match by_similarity.first() {
        _ if !suggestions.is_empty() => (did_you_mean(suggestions), is_certain),
        Some(nearest) => (format!("; the nearest valid key is `{nearest}`"), false),
        None => (String::new(), false),
    }
}

/// Finds the section that an unknown key may have meant: a sibling in which all of its nested keys
/// are valid.
fn section_with_same_keys(unknown: &UnknownKey, sections: &[SectionKeys]) -> Option<&'static str> {
    let parent = &sections[unknown.section];
    let accepts_children = |section: &SectionKeys| {
        unknown
            .children
            .iter()
            .all(|child| section.keys.contains(&child.as_str()))
    };
    parent
        .keys
        .iter()
        .copied()
        .filter(|_| !unknown.children.is_empty())
        .find(|key| {
            let path = super::join_path(&parent.path, key);
            sections
                .iter()
                .any(|section| section.path == path && accepts_children(section))
        })
}

/// Suggests sections above or below `path` in which `key` is valid. This catches wrong indentation,
/// and `a.b` written as one key.
fn suggest_other_sections<'a>(
    key: &'a str,
    path: &'a str,
    sections: &'a [SectionKeys],
) -> impl Iterator<Item = String> {
    let contains = |outer: &str, inner: &str| {
        outer.is_empty()
            || inner
                .strip_prefix(outer)
                .is_some_and(|rest| rest.starts_with(['.', '[']))
    };
    let last = key.rsplit('.').next().unwrap_or(key);
    let is_above_or_below = move |section: &&SectionKeys| {
        section.path != path && (contains(&section.path, path) || contains(path, &section.path))
    };
    let matches = sections
        .iter()
        .filter(is_above_or_below)
        .filter(move |section| section.keys.contains(&last));
    matches
        .take(MAX_SUGGESTIONS - 1)
        .map(move |section| match section.path.as_str() {
            "" => format!("`{last}` at the top level"),
            path => format!("`{last}` under `{path}`"),
        })
}

fn did_you_mean(mut suggestions: Vec<String>) -> String {
    suggestions.truncate(MAX_SUGGESTIONS);
    format!(", did you mean {}?", suggestions.join(" or "))
}

/// Whether `given` is a misspelling of `valid`, with at most about one edit per four characters.
fn is_typo(given: &str, valid: &str) -> bool {
    strsim::damerau_levenshtein(given, valid) <= ((valid.len() + 1) / 4).max(1)
}

fn split_words(key: &str) -> impl Iterator<Item = &str> {
    key.split(['_', '-', '.', ' '])
        .filter(|word| !word.is_empty())
}

/// Whether two words are equal, or one is a typo or prefix of the other, such as `clear` for
/// `cleartext`.
fn is_similar_word(a: &str, b: &str) -> bool {
    let shorter = a.len().min(b.len());
    a == b
        || shorter >= 3 && (a.starts_with(b) || b.starts_with(a))
        || shorter >= 5 && is_typo(a, b)
}
