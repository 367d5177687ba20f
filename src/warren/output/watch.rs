//! Refreshes a result periodically, for `--watch` and `warren top`.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use tokio::time::sleep;

use super::{Format, View, talk};

const EVERY: Duration = Duration::from_secs(2);
/// Moves the cursor to the top left corner and clears the screen.
const CLEAR: &[u8] = b"\x1b[H\x1b[J";

impl Format {
    /// Prints the result of `load` repeatedly, clearing the screen first on a terminal. Returns an error if
    /// the first load fails. Later errors are printed and retried.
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
