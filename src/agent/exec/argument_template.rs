//! The syntax of a command's arguments.
//!
//! `{NAME}` is a placeholder if `NAME` is a declared parameter, and `{!NAME}` stands for the text
//! `{NAME}`. Every other brace is ordinary text, so JSON, awk programs and `${HOME}` need no
//! escaping.

use std::collections::BTreeMap;

/// An argument, split into text and placeholders.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ArgumentTemplate(Vec<TemplatePart>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum TemplatePart {
    Text(String),
    Placeholder(String),
}

/// A parameter is written as `{{NAME}}`, which is a placeholder in some tools and an escape in
/// others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DoubledBraces(pub(crate) String);

impl ArgumentTemplate {
    pub(crate) fn parse(
        argument: &str,
        is_declared: impl Fn(&str) -> bool,
    ) -> Result<Self, DoubledBraces> {
        let mut parts = Vec::new();
        let mut text = String::new();
        let mut rest = argument;

        while let Some((before, after)) = rest.split_once('{') {
            text.push_str(before);
            rest = after;

            match after
                .split_once('}')
                .filter(|(name, _)| is_declared(name.trim_start_matches('!')))
            {
                None => text.push('{'),
                Some((name, _)) if name.starts_with('!') => {
                    text.push('{');
                    rest = &after[1..];
                }
                Some((name, after)) if text.ends_with('{') && after.starts_with('}') => {
                    return Err(DoubledBraces(name.to_owned()));
                }
                Some((name, after)) => {
                    parts.push(TemplatePart::Text(std::mem::take(&mut text)));
                    parts.push(TemplatePart::Placeholder(name.to_owned()));
                    rest = after;
                }
            }
        }

        parts.push(TemplatePart::Text(text + rest));
        Ok(Self(parts))
    }

    /// Returns the parameter of each placeholder, in order.
    pub(crate) fn placeholders(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|part| match part {
            TemplatePart::Text(_) => None,
            TemplatePart::Placeholder(name) => Some(name.as_str()),
        })
    }

    /// Inserts `values`, which are not scanned for placeholders. A parameter without a value is
    /// empty.
    pub(crate) fn fill(&self, values: &BTreeMap<String, String>) -> String {
        let mut filled = String::new();
        for part in &self.0 {
            filled.push_str(match part {
                TemplatePart::Text(text) => text,
                TemplatePart::Placeholder(name) => values.get(name).map_or("", String::as_str),
            });
        }
        filled
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Text that is dense in braces, escapes and the name of the parameter.
    const BRACES: &str = r#"([{}!$"\\ é]|f|\{f\}|\{!f\}){0,12}"#;

    fn fill(argument: &str, value: &str) -> Result<String, DoubledBraces> {
        let values = BTreeMap::from([("f".to_owned(), value.to_owned())]);
        Ok(ArgumentTemplate::parse(argument, |name| name == "f")?.fill(&values))
    }

    #[test]
    fn only_declared_parameters_are_substituted() {
        for (argument, expected) in [
            (r#"{"a":{"path":"{f}"}}"#, r#"{"a":{"path":"V"}}"#),
            (r#"{"a":{"n":{f}}}"#, r#"{"a":{"n":V}}"#),
            (
                "{print $1} ${HOME} {} {{.Name}} {!x} {f",
                "{print $1} ${HOME} {} {{.Name}} {!x} {f",
            ),
            ("{!f} {!!f} {{!f}} {f}{f}", "{f} {!f} {{f}} VV"),
        ] {
            assert_eq!(fill(argument, "V").unwrap(), expected);
        }
        assert_eq!(fill("{{f}}", "V"), Err(DoubledBraces("f".into())));
    }

    proptest! {
            #[test]
            fn any_text_can_be_escaped(text in BRACES) {
                let escaped = regex_lite::Regex::new(r"\{(!*f\})").unwrap().replace_all(&text, "{!${1}");
                prop_assert_eq!(fill(&escaped, "V"), Ok(text.clone()));
            }

            #[test]
            fn nothing_but_placeholders_changes(argument in BRACES, value in BRACES) {
                let argument = argument.replace("!f", "!g");
                let expected = if argument.contains("{{f}}") {
    Err(DoubledBraces("f".into()))
    } else {
    Ok(argument.replace("{f}", &value))
    };
                prop_assert_eq!(fill(&argument, &value), expected);
            }
        }
}
