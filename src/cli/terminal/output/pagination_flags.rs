//! Flags for paginating long lists.

use clap::Args;

use super::print_stderr;

#[derive(Debug, Args)]
pub struct PaginationArgs {
    /// Maximum number of results [default: all]
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub limit: u32,
    /// Show the next page of results, using the token printed with the previous page
    #[arg(
        long = "page-token",
        value_name = "TOKEN",
        default_value = "",
        hide_default_value = true
    )]
    pub page_token: String,
}

impl PaginationArgs {
    /// Prints how to fetch the next page, if there is one.
    pub fn print_next_page_hint(next: &str) {
        if !next.is_empty() {
            print_stderr(format_args!("To see more results, add --page-token {next}"));
        }
    }
}
