//! Finds out from the gateways' metrics whether they have applied one version of their setup file.

use thiserror::Error;
use warren_gateway::metrics::SETUP_FILE_APPLIED;

#[derive(Debug, PartialEq, Eq, Error)]
pub(super) enum SetupFileError {
    #[error(
        "a gateway has not read this version of the setup file; check that it is ready, and that its copy of the file is updated"
    )]
    NotRead,
    #[error(
        "a gateway cannot apply the setup file; correct the errors that its log lists [apply_failed]"
    )]
    NotApplied,
}

/// Checks that each gateway whose metrics are in `pages` has applied the file with this hash.
pub(super) fn check_applied(pages: &[String], sha256: &str) -> Result<(), SetupFileError> {
    let series = format!(
        "{SETUP_FILE_APPLIED}{{sha256=\"{}\"}} ",
        sha256.to_ascii_lowercase()
    );
    for page in pages {
        match page
            .lines()
            .find_map(|line| line.strip_prefix(&series)?.parse::<f64>().ok())
        {
            None => return Err(SetupFileError::NotRead),
            Some(value) if value > 0.0 => {}
            Some(_) => return Err(SetupFileError::NotApplied),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_gateway_must_have_applied_this_version() {
        let page =
            |hash: &str, value: u8| format!("{SETUP_FILE_APPLIED}{{sha256=\"{hash}\"}} {value}\n");
        for (other, expected) in [
            (page("ab", 1), Ok(())),
            (page("ab", 0), Err(SetupFileError::NotApplied)),
            (page("cd", 1), Err(SetupFileError::NotRead)),
        ] {
            assert_eq!(check_applied(&[page("ab", 1), other], "AB"), expected);
        }
    }
}
