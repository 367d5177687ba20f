//! Results that stay up to date on a terminal.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use tokio::time::sleep;

use super::{Format, View, talk};

const EVERY: Duration = Duration::from_secs(2);
/// Goes to the upper left corner and clears what follows.
const CLEAR: &[u8] = b"\x1b[H\x1b[J";

impl Format {
    /// Shows the newest result of `load` until the user stops the program. On a terminal, each result replaces the
    /// previous one. After the first result, a failure is printed and `load` is tried again.
    pub(crate) async fn watch<V: View>(
        self,
        mut load: impl AsyncFnMut() -> anyhow::Result<V>,
    ) -> anyhow::Result<()> {
        let is_screen = self.is_for_people() && io::stdout().is_terminal();
        let mut view = load().await?;
        loop {
            if is_screen {
                io::stdout().write_all(CLEAR)?;
            }
            self.show(&view)?;
            sleep(EVERY).await;
            view = loop {
                match load().await {
                    Ok(view) => break view,
                    Err(error) => talk(format_args!("{error:#}; retrying")),
                }
                sleep(EVERY).await;
            };
        }
    }
}
