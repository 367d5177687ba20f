//! Refreshes a result periodically, for `--watch` and `warren top`.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use tokio::time::sleep;

use super::{OutputFormat, View, print_stderr};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Moves the cursor to the top left corner and clears the screen.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[J";

impl OutputFormat {
    /// Prints the result of `load` repeatedly, clearing the screen first on a terminal. Returns an
    /// error if the first load fails. Later errors are printed and retried.
    pub(crate) async fn watch<V: View>(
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
