//! The YAML file to import, as a tree that knows each key's line and whether the importer has read
//! it.
//!
//! No error or finding from this module quotes a value.

use std::{cell::Cell, collections::HashMap, fmt};

use serde::Serialize;
use serde_saphyr::granit_parser::{ErrorKind, Event, Parser, ScalarStyle};

use super::credentials::KnownSecrets;

const MAX_DEPTH: usize = 32;
/// Maximum size of the tree in bytes, with aliases expanded.
const MAX_TREE_BYTES: usize = 8 << 20;
/// Printed instead of a key that may be a misplaced password.
pub(super) const HIDDEN_KEY: &str = "(hidden)";

/// A statement about one key of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// The 1-based line.
    pub(super) line: usize,
    /// The dotted path, which is empty for the whole file.
    pub(super) key: String,
    pub(super) message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}: {}", self.line, self.key, self.message)
    }
}

/// Why a part of the file cannot be imported.
#[derive(Debug)]
pub(super) enum ImportError {
    /// The file is invalid, so nothing is imported.
    Malformed(Finding),
    /// Warren has no equivalent, so the profile is left out.
    Unsupported(Finding),
}

/// A value, together with the key under which it appears.
#[derive(Clone, Default)]
pub(super) struct SourceNode {
    /// The key as written. Use [`Self::label`] in messages.
    pub(super) key: String,
    /// The key, or [`HIDDEN_KEY`].
    pub(super) label: String,
    /// The dotted path of labels.
    pub(super) path: String,
    pub(super) line: usize,
    shape: NodeShape,
    children: Vec<Self>,
    progress: Cell<ReadProgress>,
}

#[derive(Clone, Default, PartialEq)]
enum NodeShape {
    #[default]
    Null,
    Scalar(String),
    Sequence,
    Mapping,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum ReadProgress {
    #[default]
    Unread,
    /// The key is known. Its children are tracked separately.
    Read,
    /// The key and everything under it is accounted for.
    Settled,
}

/// Parses a file, and collects the credentials in it.
///
/// # Errors
///
/// Fails on a syntax error, a duplicate key, or a file that is empty or too large.
pub(super) fn parse(text: &str) -> Result<(SourceNode, KnownSecrets), Finding> {
    let mut root = build_tree(&indent_block_indicators(text))?;
    let mut secrets = KnownSecrets::default();
    root.collect_secrets(&mut secrets);
    root.assign_paths(&secrets)?;
    Ok((root, secrets))
}

/// Indents a `|` that is on its own line directly below its key. Java's YAML parser does not
/// require this.
fn indent_block_indicators(text: &str) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut result = String::new();
    let mut previous = "";
    for line in text.split_inclusive('\n') {
        if line.trim() == "|"
            && previous.trim_end().ends_with(':')
            && indent(line) == indent(previous)
        {
            result.push(' ');
        }
        result.push_str(line);
        previous = line;
    }
    result
}

fn build_tree(text: &str) -> Result<SourceNode, Finding> {
    let error = |line, message: &str| Finding {
        line,
        key: String::new(),
        message: message.to_owned(),
    };
    let mut anchors = HashMap::<usize, SourceNode>::new();
    // The unfinished collections with their anchor IDs. Keys and values alternate in a mapping.
    let mut open = Vec::<(SourceNode, usize)>::new();
    let mut root = None;
    let mut size = 0;
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|cause| {
            let detail = match cause.kind() {
                // The parser would quote the character, which may be the start of a password.
                ErrorKind::UnexpectedCharacter { .. } => {
                    "unexpected character; quote the value".to_owned()
                }
                _ => cause.info(),
            };
            error(cause.marker().line(), &format!("invalid YAML: {detail}"))
        })?;
        let line = span.start.line();
        let new_node = |shape| SourceNode {
            line,
            shape,
            ..SourceNode::default()
        };
        let (node, anchor) = match event {
            Event::Scalar(text, ScalarStyle::Plain, anchor, _)
                if matches!(&*text, "" | "~" | "null") =>
            {
                (new_node(NodeShape::Null), anchor)
            }
            Event::Scalar(text, _, anchor, _) => {
                (new_node(NodeShape::Scalar(text.into_owned())), anchor)
            }
            Event::Alias(id) => {
                let node = anchors
                    .get(&id)
                    .ok_or_else(|| error(line, "an alias refers to itself"))?;
                size += node.size();
                (node.clone(), 0)
            }
            Event::SequenceStart(_, anchor, _) => {
                open.push((new_node(NodeShape::Sequence), anchor));
                continue;
            }
            Event::MappingStart(_, anchor, _) => {
                open.push((new_node(NodeShape::Mapping), anchor));
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let Some((mut node, anchor)) = open.pop() else {
                    continue;
                };
                node.pair_keys_with_values();
                (node, anchor)
            }
            _ => continue,
        };
        if anchor != 0 {
            size += node.size();
            anchors.insert(anchor, node.clone());
        }
        if size > MAX_TREE_BYTES || open.len() + node.depth() > MAX_DEPTH {
            return Err(error(
                line,
                "the file is nested too deeply or has too many aliases",
            ));
        }
        match open.last_mut() {
            Some((parent, _)) => parent.children.push(node),
            None if node.shape == NodeShape::Null => {}
            None if root.is_some() => {
                return Err(error(node.line, "expected only one YAML document"));
            }
            None => root = Some(node),
        }
    }
    root.ok_or_else(|| error(1, "the file is empty"))
}

impl SourceNode {
    /// Returns the value of `key`, ignoring case, and marks the key as read. A null value counts as
    /// absent.
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        let child = self
            .children
            .iter()
            .find(|child| child.key.eq_ignore_ascii_case(key))?;
        Some(child.mark_read()).filter(|child| child.shape != NodeShape::Null)
    }

    /// Like [`Self::get`], for a key without which the profile cannot be translated.
    pub(super) fn require(&self, key: &str) -> Result<&Self, ImportError> {
        self.get(key)
            .ok_or_else(|| self.unsupported(format_args!("`{key}` is missing")))
    }

    /// Returns the text of `key`, if it is present.
    pub(super) fn text_of(&self, key: &str) -> Result<Option<&str>, ImportError> {
        self.get(key).map(Self::text).transpose()
    }

    /// Returns the boolean value of `key`, if it is present.
    pub(super) fn flag(&self, key: &str) -> Result<Option<bool>, ImportError> {
        let parse = |node: &Self| match node.text()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Ok(true),
            "false" | "no" | "off" => Ok(false),
            _ => Err(node.malformed("expected true or false")),
        };
        self.get(key).map(parse).transpose()
    }

    pub(super) fn text(&self) -> Result<&str, ImportError> {
        match &self.shape {
            NodeShape::Scalar(text) => Ok(text),
            _ if self.get("encrypted").or(self.get("secret")).is_some() => Err(self.unsupported(
                "the value is encrypted or in a secrets manager; enter it as plain text",
            )),
            _ => Err(self.malformed("expected a string")),
        }
    }

    /// Returns the node if it is a mapping or null.
    pub(super) fn mapping(&self) -> Result<&Self, ImportError> {
        match self.shape {
            NodeShape::Mapping | NodeShape::Null => Ok(self),
            _ => Err(self.malformed("expected a mapping")),
        }
    }

    pub(super) fn is_mapping(&self) -> bool {
        self.shape == NodeShape::Mapping
    }

    /// Returns the entries of a mapping, and marks their keys as read.
    pub(super) fn entries(&self) -> Result<Vec<&Self>, ImportError> {
        Ok(self
            .mapping()?
            .children
            .iter()
            .map(Self::mark_read)
            .collect())
    }

    /// Returns the items of a list. Any other value counts as a list of one.
    pub(super) fn items(&self) -> Vec<&Self> {
        match self.shape {
            NodeShape::Sequence => self.children.iter().map(Self::mark_read).collect(),
            _ => vec![self],
        }
    }

    /// Excludes the node and everything under it from [`Self::unread`].
    pub(super) fn settle(&self) -> &Self {
        self.progress.set(ReadProgress::Settled);
        self
    }

    /// Returns the outermost keys under this node that have not been read.
    pub(super) fn unread(&self) -> Vec<&Self> {
        let nested = self
            .children
            .iter()
            .flat_map(|child| match child.progress.get() {
                ReadProgress::Unread => vec![child],
                ReadProgress::Read => child.unread(),
                ReadProgress::Settled => Vec::new(),
            });
        nested.collect()
    }

    pub(super) fn finding(&self, message: impl fmt::Display) -> Finding {
        Finding {
            line: self.line,
            key: self.path.clone(),
            message: message.to_string(),
        }
    }

    pub(super) fn malformed(&self, message: impl fmt::Display) -> ImportError {
        ImportError::Malformed(self.finding(message))
    }

    pub(super) fn unsupported(&self, message: impl fmt::Display) -> ImportError {
        ImportError::Unsupported(self.finding(message))
    }

    fn mark_read(&self) -> &Self {
        if self.progress.get() == ReadProgress::Unread {
            self.progress.set(ReadProgress::Read);
        }
        self
    }

    /// Turns a mapping's alternating keys and values into named children, and applies merge keys
    /// (`<<`).
    fn pair_keys_with_values(&mut self) {
        if !self.is_mapping() {
            return;
        }
        let mut nodes = std::mem::take(&mut self.children).into_iter();
        let mut merged = Vec::new();
        while let (Some(key), Some(value)) = (nodes.next(), nodes.next()) {
            let name = if let NodeShape::Scalar(name) = key.shape {
                name
            } else {
                String::new()
            };
            match (name.as_str(), &value.shape) {
                ("<<", NodeShape::Mapping) => merged.extend(value.children),
                ("<<", NodeShape::Sequence) if value.children.iter().all(Self::is_mapping) => {
                    merged.extend(value.children.into_iter().flat_map(|item| item.children));
                }
                _ => self.children.push(Self {
                    key: name,
                    line: key.line,
                    ..value
                }),
            }
        }
        for entry in merged {
            if self.children.iter().all(|child| child.key != entry.key) {
                self.children.push(entry);
            }
        }
    }

    fn size(&self) -> usize {
        let text_len = if let NodeShape::Scalar(text) = &self.shape {
            text.len()
        } else {
            0
        };
        size_of::<Self>()
            + self.key.len()
            + text_len
            + self.children.iter().map(Self::size).sum::<usize>()
    }

    fn depth(&self) -> usize {
        self.children
            .iter()
            .map(|child| child.depth() + 1)
            .max()
            .unwrap_or_default()
    }

    fn collect_secrets(&self, secrets: &mut KnownSecrets) {
        if let NodeShape::Scalar(text) = &self.shape {
            secrets.learn(&self.key, text);
        }
        self.children
            .iter()
            .for_each(|child| child.collect_secrets(secrets));
    }

    fn assign_paths(&mut self, secrets: &KnownSecrets) -> Result<(), Finding> {
        let mut lines = HashMap::new();
        let mut previous_line = self.line;
        for (index, child) in self.children.iter_mut().enumerate() {
            if self.shape == NodeShape::Sequence {
                child.path = format!("{}[{index}]", self.path);
            } else {
                let is_shown = match child.shape {
                    // `{password: abc,def}` has a key `def` without a value.
                    NodeShape::Null if child.line == previous_line => false,
                    // The name of a section or a profile.
                    NodeShape::Mapping => {
                        child.key.len() <= 128 && !child.key.contains([':', '=', '@'])
                    }
                    _ => secrets.allows_key(&child.key),
                };
                child.label = if is_shown {
                    child.key.clone()
                } else {
                    HIDDEN_KEY.to_owned()
                };
                let separator = if self.path.is_empty() { "" } else { "." };
                child.path = format!("{}{separator}{}", self.path, child.label);
                if let Some(first) = lines.insert(child.key.clone(), child.line) {
                    return Err(
                        child.finding(format_args!("duplicate key, first used on line {first}"))
                    );
                }
            }
            previous_line = child.line;
            child.assign_paths(secrets)?;
        }
        Ok(())
    }
}
