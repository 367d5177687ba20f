//! Free-text search in session records.

use std::collections::{BTreeMap, BTreeSet};

use warren_core::{
    id::{AgentId, GroupId},
    trace::TraceId,
};

use super::SessionRecord;

/// Further words are ignored, because a search runs under the session log's lock.
const MAX_WORDS: usize = 8;

/// Matches the sessions that contain every word of a text, ignoring ASCII case. IDs must match in
/// full.
#[derive(Debug, Clone, Default)]
pub struct TextSearch(Vec<SearchWord>);

#[derive(Debug, Clone)]
struct SearchWord {
    text: String,
    /// The groups whose name contains the word. A record has only the group's ID.
    groups: BTreeSet<GroupId>,
    number: Option<u64>,
    trace: Option<TraceId>,
    agent: Option<AgentId>,
    may_be_address: bool,
}

impl TextSearch {
    /// Splits `text` at spaces and slashes, so that `GROUP/RESOURCE` matches.
    pub fn new(text: &str, group_names: &BTreeMap<GroupId, String>) -> Self {
        let words = text
            .split(|c: char| c.is_whitespace() || c == '/')
            .filter(|word| !word.is_empty());
        Self(
            words
                .take(MAX_WORDS)
                .map(|word| SearchWord::new(word, group_names))
                .collect(),
        )
    }

    pub(super) fn matches(&self, record: &SessionRecord) -> bool {
        self.0.iter().all(|word| word.matches(record))
    }
}

impl SearchWord {
    fn new(word: &str, group_names: &BTreeMap<GroupId, String>) -> Self {
        Self {
            text: word.to_owned(),
            groups: group_names
                .iter()
                .filter(|(_, name)| contains(name, word))
                .map(|(id, _)| *id)
                .collect(),
            number: word
                .split('@')
                .next()
                .and_then(|number| number.parse().ok()),
            trace: word.parse().ok(),
            agent: word.parse().ok(),
            may_be_address: word.contains(['.', ':']),
        }
    }

    fn matches(&self, record: &SessionRecord) -> bool {
        let texts = [
            record.resource.as_str(),
            record.caller_name.as_deref().unwrap_or_default(),
            record.member_name.as_str(),
            record.outcome.as_str(),
            record.detail.as_str(),
        ];
        self.number == Some(record.id)
            || self.trace.is_some_and(|trace| trace.0 == record.trace)
            || self.agent.is_some_and(|agent| record.member == Some(agent))
            || self.groups.contains(&record.group)
            || texts.into_iter().any(|text| contains(text, &self.text))
            || (self.may_be_address && contains(&record.caller.to_string(), &self.text))
    }
}

/// `word` must not be empty.
fn contains(text: &str, word: &str) -> bool {
    text.as_bytes()
        .windows(word.len())
        .any(|window| window.eq_ignore_ascii_case(word.as_bytes()))
}
