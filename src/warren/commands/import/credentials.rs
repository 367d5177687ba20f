//! Recognizes text that may contain a credential, so that the importer does not copy it.
//!
//! The importer copies only the fields that it knows, and never a password field. The checks here
//! cover the free text that remains, such as script arguments and the names of unknown keys. They
//! prefer false positives.

use std::sync::LazyLock;

use regex_lite::Regex;

/// Stands for a parameter in the text that [`KnownSecrets::flags_arguments`] checks.
pub(super) const PLACEHOLDER: char = '\u{1}';
/// Shorter secrets would match most text.
const MIN_SECRET_LEN: usize = 4;
const SECRET_WORDS: &str = concat!(
    r"(?i:pass(?:word|wd|phrase|code)?|pwd|\bpw|secret|token|credentials?|authorization|",
    r"(?:api|access|private|secret).?key)",
);

fn compile(pattern: &str) -> Regex {
    Regex::new(&pattern.replace("SECRET", SECRET_WORDS)).expect("the pattern is a valid constant")
}

static SECRET_KEY: LazyLock<Regex> = LazyLock::new(|| compile("SECRET|encrypted"));
/// `password=VALUE`, or `user:VALUE@host`.
static EMBEDDED: LazyLock<Regex> = LazyLock::new(|| {
    compile(r#"SECRET\w*["']?\s*[=:][\s"']*([^\s\x01"'][^\s"'&;]*)|:([^\s\x01]+)@"#)
});
/// The ways in which common programs accept a password on the command line.
static PASSWORD_ARGUMENT: LazyLock<Regex> = LazyLock::new(|| {
    let forms = [
        r#"(?:SECRET|(?i:bearer|basic|identified by|-key|-auth))[\s"']+[^\s\x01"']"#,
        r#"[\s"'](?:-[pP]|-[aw]\s|/[pP]:)[\s"'=]*[^\s\x01"'=]"#,
        r"\s(?:-[uU]|--user|--proxy-user)[\s=]*\S+[:%][^\s\x01]",
        r#"/[^\s\x01]+@|(?i:sqlplus|sqlldr|expdp|impdp|rman).*[\s="'][\w\x01]+/[^\s\x01]"#,
        r"(?i)net(?:\.exe)? use|SecureString|sudo -S|kinit|chpasswd",
    ];
    compile(&forms.join("|"))
});
/// Text that the other patterns would flag, but that is not a credential.
static HARMLESS: LazyLock<Regex> = LazyLock::new(|| {
    compile(r"\b(?:(?:mkdir|cp|rsync|ls|tee) -[ap]|base64|sha\d+(?:sum)?|md5sum|python3|iso8601)\b")
});
static PATH: LazyLock<Regex> =
    LazyLock::new(|| compile(r"^(?:\.{0,2}/|[A-Za-z]:[\\/])[\w./\\\x01-]*$"));
static IDENTIFIER: LazyLock<Regex> = LazyLock::new(|| compile(r"^[\w.-]{1,63}$"));
static SYMBOL_IN_WORD: LazyLock<Regex> =
    LazyLock::new(|| compile(r"[A-Za-z0-9](?:[!#^]|[$*][A-Za-z0-9])|[A-Za-z0-9]@\w+$"));

/// The credentials that a file contains, used to recognize copies of them elsewhere in the file.
#[derive(Default)]
pub(super) struct KnownSecrets(Vec<String>);

impl KnownSecrets {
    /// Records the credentials in the value of `key`.
    pub(super) fn learn(&mut self, key: &str, value: &str) {
        let whole = is_secret_key(key).then_some(value);
        let embedded = EMBEDDED
            .captures_iter(value)
            .filter_map(|found| match found.get(1) {
                Some(assigned) => Some(assigned.as_str()),
                None => found.get(2)?.as_str().rsplit(':').next(),
            });
        let secrets = whole.into_iter().chain(embedded);
        self.0.extend(
            secrets
                .filter(|secret| secret.len() >= MIN_SECRET_LEN)
                .map(str::to_owned),
        );
    }

    /// Whether `text` embeds a credential, or repeats one from elsewhere in the file.
    pub(super) fn flags_text(&self, text: &str) -> bool {
        embeds_credential(text) || self.0.iter().any(|secret| text.contains(secret))
    }

    /// Whether the name of a key may be printed. A typo can turn a password, or a part of one, into
    /// a key.
    pub(super) fn allows_key(&self, key: &str) -> bool {
        IDENTIFIER.is_match(key) && !looks_random(key) && !self.flags_text(key)
    }

    /// Whether the `arguments` of `program`, joined by spaces, may contain a credential.
    pub(super) fn flags_arguments(&self, program: &str, arguments: &str) -> bool {
        let line = format!("{program} {arguments}");
        let line = HARMLESS.replace_all(&line, "x");
        let rest = HARMLESS.replace_all(arguments, "x");
        let mut words = rest.split([' ', '\t', '\n', '=', '"', '\'', ';']);
        embeds_credential(program)
            || self.flags_text(arguments)
            || PASSWORD_ARGUMENT.is_match(&line)
            || words.any(|word| {
                !PATH.is_match(word) && (looks_random(word) || SYMBOL_IN_WORD.is_match(word))
            })
    }
}

/// Whether the name of a key or URL parameter suggests that its value is a credential.
pub(super) fn is_secret_key(key: &str) -> bool {
    SECRET_KEY.is_match(key)
}

/// Whether `text` contains something like `password=VALUE` or `user:VALUE@host`.
pub(super) fn embeds_credential(text: &str) -> bool {
    EMBEDDED.is_match(text)
}

/// Whether `account`, the `USER:PASSWORD` before an `@`, has so short a password that the `@` is
/// probably part of it, as in `svc:P@ss/word`. What follows must then not be taken for a host or a
/// domain.
pub(super) fn ends_within_password(account: &str) -> bool {
    account
        .split_once(':')
        .is_some_and(|(_, password)| (1..MIN_SECRET_LEN).contains(&password.len()))
}

/// Whether `text` has a run of six or more letters and digits that includes a digit.
fn looks_random(text: &str) -> bool {
    let mut runs = text.split(|c: char| !c.is_ascii_alphanumeric());
    runs.any(|run| run.len() >= 6 && run.contains(|c: char| c.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_arguments_are_flagged_and_ordinary_ones_are_not() {
        let mut known = KnownSecrets::default();
        known.learn("password", "swordfish");
        known.learn("url", "jdbc:mysql://app:marlin@db/x?password=halibut&a=b");
        let flagged = [
            "mysql -pplain",
            "sshpass -p plain ssh host",
            "sqlcmd -P plain",
            "ldapsearch -w plain",
            "tool --password plain",
            "tool --db-password=plain",
            "tool --api-key plain",
            "env PGPASSWORD='plain' psql",
            "curl -u ann:plain http://host",
            "curl -H Authorization: Bearer plain",
            "curl ftp://ann:plain@host",
            "sqlplus ann/plain",
            "smbclient -U ann%plain",
            "tool /p:plain",
            r"net use z: \\host\share plain",
            r#"tool {"password": "plain"}"#,
            "tool Winter2026",
            "tool open!sesame",
            "tool swordfish",
            "tool marlin",
            "tool halibut",
        ];
        let ordinary = [
            "cp \u{1} \u{1}",
            "bash -c mkdir -p /srv/out2026 && cat \u{1} >> \u{1}",
            "python3 /opt/report2026.py --from \u{1} --format=CSV",
            "tool --password \u{1} --token=\u{1} --password-file /etc/tool -p \u{1}",
            "curl -u \u{1}:\u{1} https://host/path",
            "awk {print $1} ${HOME}",
            "printf %s\\n hello",
        ];
        let is_flagged = |line: &&str| {
            let (program, arguments) = line.split_once(' ').unwrap();
            known.flags_arguments(program, arguments)
        };
        let missed: Vec<_> = flagged
            .into_iter()
            .filter(|line| !is_flagged(line))
            .collect();
        let withheld: Vec<_> = ordinary.into_iter().filter(is_flagged).collect();
        assert!(
            missed.is_empty() && withheld.is_empty(),
            "missed {missed:?}, withheld {withheld:?}"
        );
    }
}
