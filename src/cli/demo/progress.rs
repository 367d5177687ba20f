//! The demo's progress output: a spinner on a terminal, and periodic lines on stderr otherwise.

use std::{
    cell::RefCell,
    io::{Write, stderr, stdout},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::sleep;
use warren_terminal::output::{print_stderr, supports_color};

const SPINNER: &str = "{spinner} {wide_msg}";
const TICK: Duration = Duration::from_millis(100);
/// How long a step runs before its progress is first printed, if there is no spinner. The interval
/// doubles after each report, up to `MAX_REPORT_INTERVAL`.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Prints to stdout, or to stderr when stdout is reserved for JSON.
#[derive(Debug)]
pub(super) struct ProgressOutput {
    started: Instant,
    on_stderr: bool,
    step: RefCell<Option<ProgressStep>>,
}

/// The step in progress.
#[derive(Debug)]
struct ProgressStep {
    name: String,
    detail: String,
    spinner: Option<ProgressBar>,
    last_report: Instant,
    report_interval: Duration,
}

impl ProgressOutput {
    pub(super) fn new(on_stderr: bool) -> Self {
        Self {
            started: Instant::now(),
            on_stderr,
            step: RefCell::new(None),
        }
    }

    /// Starts a step, replacing the current one.
    pub(super) fn begin_step(&self, name: &str) {
        self.end_step();
        let spinner = supports_color(&stderr()).then(|| {
            let spinner = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
            spinner.set_style(spinner_style());
            spinner.set_message(name.to_owned());
            spinner.enable_steady_tick(TICK);
            spinner
        });
        self.step.replace(Some(ProgressStep {
            name: name.to_owned(),
            detail: String::new(),
            spinner,
            last_report: Instant::now(),
            report_interval: REPORT_INTERVAL,
        }));
    }

    /// Shows how far the current step has come, or why it is being retried.
    pub(super) fn set_detail(&self, detail: &str) {
        if let Some(step) = self.step.borrow_mut().as_mut() {
            step.detail = format!(" ({detail})");
            if let Some(spinner) = &step.spinner {
                spinner.set_message(format!("{}{}", step.name, step.detail));
            }
        }
    }

    pub(super) fn end_step(&self) {
        if let Some(ProgressStep {
            spinner: Some(spinner),
            ..
        }) = self.step.take()
        {
            spinner.finish_and_clear();
        }
    }

    /// Ends the current step and prints a line with the elapsed time.
    pub(super) fn print_event(&self, text: &str) {
        self.print_lines(&[self.prefix_elapsed_time(text)]);
    }

    /// Ends the current step and prints `lines`.
    pub(super) fn print_lines(&self, lines: &[String]) {
        self.end_step();
        for line in lines {
            // Keep running if the output is closed.
            let _ = if self.on_stderr {
                writeln!(stderr(), "{line}")
            } else {
                writeln!(stdout(), "{line}")
            };
        }
    }

    /// Prints the current step from time to time if there is no spinner, so that a log shows
    /// progress too.
    pub(super) async fn report_slow_steps(&self) -> ! {
        loop {
            sleep(TICK).await;
            if let Some(step) = self.step.borrow_mut().as_mut()
                && step.spinner.is_none()
                && step.last_report.elapsed() >= step.report_interval
            {
                print_stderr(self.prefix_elapsed_time(&format!("{}{}...", step.name, step.detail)));
                step.last_report = Instant::now();
                step.report_interval = (step.report_interval * 2).min(MAX_REPORT_INTERVAL);
            }
        }
    }

    fn prefix_elapsed_time(&self, text: &str) -> String {
        format!("[{:4.1}s] {text}", self.started.elapsed().as_secs_f64())
    }
}

fn spinner_style() -> ProgressStyle {
    ProgressStyle::with_template(SPINNER).expect("the spinner template is valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spinner_template_is_valid() {
        spinner_style();
    }
}
