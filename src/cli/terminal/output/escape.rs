//! Escapes untrusted text, such as an agent's name, for display on a terminal.

use std::{borrow::Cow, fmt::Write};

/// Replaces control and bidirectional formatting characters with escapes such as `\u001b`. Newlines
/// and tabs are kept. Inside JSON strings the escapes are valid, so the data is unchanged.
pub(crate) fn escape_control_chars(text: &str) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for char in text.chars() {
        if needs_escape(char) {
            let _ = write!(escaped, "\\u{:04x}", u32::from(char));
        } else {
            escaped.push(char);
        }
    }
    Cow::Owned(escaped)
}

/// Returns whether a terminal would interpret the character instead of displaying it.
fn needs_escape(char: char) -> bool {
    match char {
        '\n' | '\t' => false,
        // Bidirectional marks, embeddings, overrides and isolates, and line and paragraph
        // separators.
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
            true
        }
        // C0, DEL and C1.
        other => other.is_control(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_bidi_characters_are_escaped() {
        assert_eq!(
            escape_control_chars("\u{1b}]0;owned\u{7}"),
            "\\u001b]0;owned\\u0007"
        );
        assert_eq!(
            escape_control_chars("a\u{9b}2Jb\u{7f}\rc"),
            "a\\u009b2Jb\\u007f\\u000dc"
        );
        assert_eq!(escape_control_chars("eva\u{202e}moc"), "eva\\u202emoc");
        for text in ["zwei\nZeilen\t", "Łódź – 東京 עברית 🐇"] {
            assert!(matches!(escape_control_chars(text), Cow::Borrowed(same) if same == text));
        }
    }

    #[test]
    fn escaping_preserves_json_value() {
        let text = "a\u{9b}b\u{7f}\u{202e}\u{1b}";
        let escaped = escape_control_chars(&serde_json::to_string(text).unwrap()).into_owned();
        assert!(!escaped.contains(needs_escape));
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), text);
    }
}
