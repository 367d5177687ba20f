//! Maps dotted paths to line numbers, using the YAML parser's spans.

use std::collections::{HashMap, HashSet};

use serde_saphyr::granit_parser::{Event, Parser};

/// The 1-based lines of some keys and list items in a document.
pub(super) struct LineIndex(HashMap<String, usize>);

/// A mapping or sequence whose end has not been reached yet.
enum Container {
    /// A YAML mapping. `value_path` is the path of the key just read, until its value has been read
    /// too.
    Mapping {
        path: String,
        value_path: Option<String>,
    },
    Sequence {
        path: String,
        next_index: usize,
    },
}

impl Container {
    /// Returns the path of the next node in this container. `key` is the node's text, which counts
    /// only if the node is a mapping's key.
    fn next_path(&mut self, key: &str) -> String {
        match self {
            Self::Mapping { path, value_path } => match value_path.take() {
                Some(path) => path,
                None => value_path.insert(super::join_path(path, key)).clone(),
            },
            Self::Sequence { path, next_index } => {
                let item = format!("{path}[{next_index}]");
                *next_index += 1;
                item
            }
        }
    }
}

/// Maximum length of an indexed path, so that one huge key with many children cannot exhaust
/// memory.
const MAX_PATH_LEN: usize = 512;
/// Replaces a longer path, as the parent of that node's children.
const ELIDED_PATH: &str = "...";

impl LineIndex {
    /// Finds `paths` in `text`, up to its first syntax error.
    pub(super) fn new(text: &str, paths: &HashSet<&str>) -> Self {
        let mut lines = HashMap::new();
        let mut stack: Vec<Container> = Vec::new();

        for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
            let scalar = match &event {
                Event::Scalar { value, .. } => value.as_ref(),
                Event::Alias { .. } | Event::MappingStart { .. } | Event::SequenceStart { .. } => {
                    ""
                }
                Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                    stack.pop();
                    continue;
                }
                _ => continue,
            };

            let mut path = match stack.last_mut() {
                None => String::new(),
                Some(parent) => parent.next_path(scalar),
            };

            if path.len() > MAX_PATH_LEN {
                path = ELIDED_PATH.to_owned();
            } else if !path.is_empty() && paths.contains(path.as_str()) {
                // A key comes before its value, so the key's line wins.
                lines.entry(path.clone()).or_insert(span.start.line());
            }

            match event {
                Event::MappingStart { .. } => stack.push(Container::Mapping {
                    path,
                    value_path: None,
                }),
                Event::SequenceStart { .. } => stack.push(Container::Sequence {
                    path,
                    next_index: 0,
                }),
                _ => {}
            }
        }

        Self(lines)
    }

    pub(super) fn line(&self, path: &str) -> Option<usize> {
        self.0.get(path).copied()
    }
}

/// `path`, then each section or list that contains it, innermost first. Excludes the top level.
pub(super) fn with_ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |path| {
        path.rfind(['.', '[']).map(|end| &path[..end])
    })
}
