//! Prompts for an egress allow list when an agent is first installed from a terminal.

use std::io::{self, BufRead, IsTerminal};

use warren_core::destination::DestinationPattern;

use super::flags::AgentInstallArgs;
use crate::output::print_stderr;

/// Fills in `--egress-allow` from the user's answer. Does nothing if an agent is already installed, if the flag or
/// a config file was given, or if no user can answer.
pub(super) fn prompt(args: &mut AgentInstallArgs, is_installed: bool) -> io::Result<()> {
    let is_decided = is_installed || args.config.is_some() || !args.egress_allow.is_empty();
    if !is_decided && !args.selector.dry_run && io::stdin().is_terminal() && io::stderr().is_terminal() {
        print_stderr(
            "Which destinations may this agent connect to? Example: db.corp:5432, 10.20.0.0/16\n\
             Press Enter to allow all destinations, including services on this host.",
        );
        args.egress_allow = read_patterns(io::stdin().lock())?;
    }
    Ok(())
}

/// Reads lines until one contains only valid patterns, separated by commas or spaces.
fn read_patterns(input: impl BufRead) -> io::Result<Vec<DestinationPattern>> {
    for line in input.lines() {
        let line = line?;
        let words = line.split([',', ' ', '\t']).filter(|word| !word.is_empty());
        match words.map(str::parse::<DestinationPattern>).collect() {
            Ok(patterns) => return Ok(patterns),
            Err(error) => print_stderr(format_args!("{error}\nEnter the destinations again.")),
        }
    }
    Err(io::Error::new(io::ErrorKind::UnexpectedEof, "no answer to the question about allowed destinations"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_repeats_until_the_patterns_are_valid() {
        let patterns = read_patterns(&b"db.corp:port\ndb.corp:5432, 10.0.0.0/8\n"[..]).unwrap();
        assert_eq!(
            patterns,
            ["db.corp:5432".parse::<DestinationPattern>().unwrap(), "10.0.0.0/8".parse().unwrap()]
        );
        assert!(read_patterns(&b"\n"[..]).unwrap().is_empty());
        assert!(read_patterns(&b"db.corp:port\n"[..]).is_err());
    }
}
