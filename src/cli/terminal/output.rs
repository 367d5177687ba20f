//! Prints results to stdout in the selected format, and messages to stderr.
//!
//! Much of this text is untrusted, such as agent names and error details. It is escaped here and in
//! [`TextPage`] so that it cannot inject terminal control sequences.

use std::{
    env, fmt,
    io::{self, IsTerminal, Write},
    time::Duration,
};

use anyhow::Context;
use serde::Serialize;
use tokio::time::sleep;

use crate::exit::{CliError, Exit};
use escape::escape_control_chars;

mod escape;
mod pagination_flags;
mod text_page;

pub use crate::cells;
pub use pagination_flags::PaginationArgs;
pub use text_page::TextPage;

/// How results are printed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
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

/// A command's result, which can be serialized or rendered as human-readable text. An API response
/// serializes as the REST API's JSON.
pub trait View: Serialize {
    fn render(&self, page: &mut TextPage);
}

/// An item that can be shown as one row of a table.
pub trait TableRow {
    const COLUMNS: &'static [&'static str];
    fn cells(&self) -> Vec<String>;

    /// Adds text about this row below the table.
    fn render_notes(&self, _page: &mut TextPage) {}
}

/// Builds the cells of a row from values that implement `Display`.
#[macro_export]
macro_rules! cells {
    ($($cell:expr),+ $(,)?) => { vec![$($cell.to_string()),+] };
}

impl<T: TableRow + Serialize> View for Vec<T> {
    fn render(&self, page: &mut TextPage) {
        page.rows(self);
    }
}

/// Returns whether `stream` is a terminal and styling is not disabled by `NO_COLOR` or `TERM=dumb`.
pub fn supports_color(stream: &impl IsTerminal) -> bool {
    let is_disabled = env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
        || env::var_os("TERM").is_some_and(|value| value == "dumb");
    stream.is_terminal() && !is_disabled
}

/// Returns the terminal's width in columns, or `None` if stdout is not a terminal.
fn terminal_width() -> Option<usize> {
    #[cfg(unix)]
    let width = rustix::termios::tcgetwinsize(io::stdout())
        .ok()
        .map(|size| usize::from(size.ws_col));
    #[cfg(not(unix))]
    let width = None::<usize>;
    width.filter(|width| *width > 0)
}

impl OutputFormat {
    /// Returns whether this is a human-readable format rather than JSON or YAML.
    pub const fn is_table(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }

    /// Prints `view` on stdout.
    pub fn show<V: View>(self, view: &V) -> anyhow::Result<()> {
        match self {
            Self::Table | Self::Wide => {
                let stdout = io::stdout();
                let mut page = if stdout.is_terminal() {
                    TextPage::for_terminal()
                } else {
                    TextPage::plain()
                };
                page.bold = supports_color(&stdout);
                if self == Self::Table {
                    page.width = terminal_width();
                }
                view.render(&mut page);
                write_stdout(&page.finish())
            }
            Self::Json | Self::Yaml => self.print_serialized(view),
        }
    }

    /// Reports the result of an action: `message` on stderr in table format, or else `value` on
    /// stdout.
    pub fn show_result<V: Serialize>(
        self,
        value: &V,
        message: impl fmt::Display,
    ) -> anyhow::Result<()> {
        match self {
            Self::Table | Self::Wide => {
                print_stderr(message);
                Ok(())
            }
            Self::Json | Self::Yaml => self.print_serialized(value),
        }
    }

    fn print_serialized<V: Serialize>(self, value: &V) -> anyhow::Result<()> {
        let text = match self {
            Self::Yaml => {
                serde_saphyr::to_string(value).context("failed to format the output as YAML")?
            }
            Self::Table | Self::Wide | Self::Json => {
                let text = serde_json::to_string_pretty(value)
                    .context("failed to format the output as JSON")?;
                escape_control_chars(&text).into_owned()
            }
        };
        print(&text)
    }
}

/// Prints `text` to stdout with a trailing newline. Control characters are escaped only on a
/// terminal. If stdout is closed, returns an error that makes the process exit with code 0.
pub fn print(text: &str) -> anyhow::Result<()> {
    if io::stdout().is_terminal() {
        write_stdout(&escape_control_chars(text))
    } else {
        write_stdout(text)
    }
}

fn write_stdout(text: &str) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    let end = if text.is_empty() || text.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    let written = out
        .write_all(text.as_bytes())
        .and_then(|()| out.write_all(end.as_bytes()));
    written
        .and_then(|()| out.flush())
        .map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => CliError::new(Exit::Success, "stdout was closed").into(),
            _ => anyhow::Error::new(error).context("failed to write to stdout"),
        })
}

/// Prints a line to stderr, with control characters escaped. Write errors are ignored.
pub fn print_stderr(message: impl fmt::Display) {
    let _ = writeln!(
        io::stderr().lock(),
        "{}",
        escape_control_chars(&message.to_string())
    );
}

/// Prompts for confirmation. Returns `non_interactive_default` if stdin is not a terminal.
pub fn confirm(question: impl fmt::Display, non_interactive_default: bool) -> anyhow::Result<bool> {
    if !io::stdin().is_terminal() {
        return Ok(non_interactive_default);
    }
    print_stderr(question);
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(matches!(line.trim(), "yes" | "y"))
}

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Moves the cursor to the top left corner and clears the screen.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[J";

/// Refreshes a result periodically, for `--watch`.
impl OutputFormat {
    /// Prints the result of `load` repeatedly, clearing the screen first on a terminal. Returns an
    /// error if the first load fails. Later errors are printed and retried.
    pub async fn watch<V: View>(
        self,
        mut load: impl AsyncFnMut() -> anyhow::Result<V>,
    ) -> anyhow::Result<()> {
        let is_screen = self.is_table() && io::stdout().is_terminal();
        let mut view = load().await?;

        loop {
            if is_screen {
                io::stdout().write_all(CLEAR_SCREEN)?;
            }
            self.show(&view)?;

            sleep(REFRESH_INTERVAL).await;
            view = loop {
                match load().await {
                    Ok(view) => break view,
                    Err(error) => print_stderr(format_args!("{error:#}; retrying")),
                }
                sleep(REFRESH_INTERVAL).await;
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Item {
        name: &'static str,
    }

    impl TableRow for Item {
        const COLUMNS: &'static [&'static str] = &["NAME"];
        fn cells(&self) -> Vec<String> {
            vec![self.name.into()]
        }
    }

    #[test]
    fn list_renders_as_json_array_or_table() {
        let list = vec![Item { name: "db" }];
        assert_eq!(serde_json::to_string(&list).unwrap(), r#"[{"name":"db"}]"#);
        let mut page = TextPage::plain();
        list.render(&mut page);
        assert_eq!(page.finish(), "NAME\ndb\n");
    }
}
