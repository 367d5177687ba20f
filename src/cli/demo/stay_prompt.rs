//! Offers to keep the demo running after its result.

use std::{
    io::{IsTerminal, stdin, stdout},
    thread,
    time::Duration,
};

use tokio::{sync::oneshot, time::timeout};

use super::progress::ProgressOutput;

/// The offer expires, because a command that was pasted together with this one is waiting.
const PROMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns whether the user wants the demo to keep running. Without a terminal, the answer is no.
pub(super) async fn ask_to_keep_running(display: &ProgressOutput) -> bool {
    if !(stdin().is_terminal() && stdout().is_terminal() && may_read_terminal()) {
        return false;
    }
    let seconds = PROMPT_TIMEOUT.as_secs();
    let offer = format!(
        "Press Enter within {seconds} seconds to keep the demo running and try it yourself."
    );
    display.print_lines(&[offer]);
    let (sender, answer) = oneshot::channel();
    // Tokio's stdin would block the runtime's shutdown until the user answers.
    thread::spawn(move || sender.send(stdin().lines().next()));
    matches!(timeout(PROMPT_TIMEOUT, answer).await, Ok(Ok(Some(Ok(line)))) if line.trim().is_empty())
}

/// Returns `false` in a background job, which a read would suspend, and if the user has already
/// typed the next command, which a read would take from the shell.
#[cfg(unix)]
fn may_read_terminal() -> bool {
    use rustix::{io::ioctl_fionread, process::getpgrp, termios::tcgetpgrp};
    tcgetpgrp(stdin()).is_ok_and(|foreground| foreground == getpgrp())
        && ioctl_fionread(stdin()) == Ok(0)
}

/// Elsewhere, a command that was typed ahead cannot be detected.
#[cfg(not(unix))]
const fn may_read_terminal() -> bool {
    false
}
