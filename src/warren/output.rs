//! Prints results to stdout in the selected format, and messages to stderr.
//!
//! Much of this text is untrusted, such as agent names and error details. It is escaped here and in
//! [`TextPage`] so that it cannot inject terminal control sequences.

use std::{
    env, fmt,
    io::{self, IsTerminal, Write},
};

use anyhow::Context;
use serde::Serialize;

use crate::exit::{Exit, Failure};

mod page;
mod part;
mod visible;
mod watch;

pub(crate) use page::Page;
pub(crate) use part::Part;
use visible::visible;

/// How results are printed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Human-readable tables, fitted to the terminal width
    #[default]
    Table,
    /// Tables with all columns
    Wide,
    /// JSON
    Json,
    /// YAML
    Yaml,
}

/// A command's result, which can be serialized or rendered as human-readable text.
pub(crate) trait View: Serialize {
    fn page(&self, page: &mut Page);
}

/// An item that can be shown as one row of a table.
pub(crate) trait Row: Serialize {
    const COLUMNS: &'static [&'static str];
    fn cells(&self) -> Vec<String>;
}

/// A list of results, printed as a JSON array or a table.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub(crate) struct List<T>(pub(crate) Vec<T>);

impl<T: Row> View for List<T> {
    fn page(&self, page: &mut Page) {
        page.table(T::COLUMNS, self.0.iter().map(Row::cells));
    }
}

impl<T> FromIterator<T> for List<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self(items.into_iter().collect())
    }
}

/// Returns whether `stream` is a terminal and styling is not disabled by `NO_COLOR` or `TERM=dumb`.
pub(crate) fn is_styled(to: &impl IsTerminal) -> bool {
    let is = |name, value: &str| env::var_os(name).is_some_and(|found| found == value);
    let unwanted = env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty()) || is("TERM", "dumb");
    to.is_terminal() && !unwanted
}

/// Returns the terminal's width in columns, or `None` if stdout is not a terminal.
fn terminal_width() -> Option<usize> {
    #[cfg(unix)]
    let width = rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_col));
    #[cfg(not(unix))]
    let width = None;
    width.filter(|width| *width > 0)
}

impl Format {
    /// Returns whether this is a human-readable format rather than JSON or YAML.
    pub(crate) const fn is_for_people(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }

    /// Prints `view` on stdout.
    pub(crate) fn show<V: View>(self, view: &V) -> anyhow::Result<()> {
        match self {
            Self::Table | Self::Wide => {
                let width = if self == Self::Table { terminal_width() } else { None };
                let stdout = io::stdout();
                let page = Page::new(stdout.is_terminal()).plain(!is_styled(&stdout));
                let mut page = page.within(width);
                view.page(&mut page);
                write(&page.finish())
            }
            Self::Json | Self::Yaml => self.data(view),
        }
    }

    /// Reports the result of an action: `message` on stderr in table format, or else `value` on stdout.
    pub(crate) fn done<V: Serialize>(self, value: &V, sentence: impl fmt::Display) -> anyhow::Result<()> {
        match self {
            Self::Table | Self::Wide => {
                talk(sentence);
                Ok(())
            }
            Self::Json | Self::Yaml => self.data(value),
        }
    }

    fn data<V: Serialize>(self, value: &V) -> anyhow::Result<()> {
        let text = match self {
            Self::Yaml => serde_saphyr::to_string(value).context("failed to format the output as YAML")?,
            Self::Table | Self::Wide | Self::Json => {
                let text =
                    serde_json::to_string_pretty(value).context("failed to format the output as JSON")?;
                visible(&text).into_owned()
            }
        };
        print(&text)
    }
}

/// Prints `text` to stdout with a trailing newline. Control characters are escaped only on a terminal. If
/// stdout is closed, the returned error exits with code 0.
pub(crate) fn print(text: &str) -> anyhow::Result<()> {
    if io::stdout().is_terminal() { write(&visible(text)) } else { write(text) }
}

fn write(text: &str) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    let end = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
    let written = out.write_all(text.as_bytes()).and_then(|()| out.write_all(end.as_bytes()));
    written.and_then(|()| out.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::new(Exit::Done, "stdout was closed").into(),
        _ => anyhow::Error::new(error).context("failed to write to stdout"),
    })
}

/// Prints a line to stderr, with control characters escaped. Write errors are ignored.
pub(crate) fn talk(sentence: impl fmt::Display) {
    let _ = writeln!(io::stderr().lock(), "{}", visible(&sentence.to_string()));
}

/// Prompts for confirmation. Returns `non_interactive_default` if stdin is not a terminal.
pub(crate) fn confirmed(question: impl fmt::Display, unasked: bool) -> anyhow::Result<bool> {
    if !io::stdin().is_terminal() {
        return Ok(unasked);
    }
    talk(question);
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(matches!(line.trim(), "yes" | "y"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Item {
        name: &'static str,
    }

    impl Row for Item {
        const COLUMNS: &'static [&'static str] = &["NAME"];
        fn cells(&self) -> Vec<String> {
            vec![self.name.into()]
        }
    }

    #[test]
    fn a_list_is_an_array_for_programs_and_a_table_for_people() {
        let list = List(vec![Item { name: "db" }]);
        assert_eq!(serde_json::to_string(&list).unwrap(), r#"[{"name":"db"}]"#);
        let mut page = Page::new(false);
        list.page(&mut page);
        assert_eq!(page.finish(), "NAME\ndb\n");
    }
}
