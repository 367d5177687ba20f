//! Checks whether an unprivileged process on this host may select BBR congestion control.
//!
//! This reads the kernel's lists rather than trying it. Root may select any algorithm, and would
//! load its module by doing so.

use super::check_result::{CheckKind, CheckResult};

const LOAD_ADVICE: &str =
    "run `modprobe tcp_bbr` on the host, add `tcp_bbr` to /etc/modules-load.d/, and restart Warren";
const ALLOW_ADVICE: &str = "add `bbr` to the sysctl net.ipv4.tcp_allowed_congestion_control on the host, and restart Warren";

/// Whether the kernel lets Warren select BBR.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BbrSupport {
    Allowed,
    /// The kernel module is not loaded, or does not exist.
    NotLoaded,
    NotAllowed,
    /// The system is not Linux, or hides its settings.
    Unknown,
}

impl BbrSupport {
    pub fn detect() -> Self {
        let available =
            std::fs::read_to_string("/proc/sys/net/ipv4/tcp_available_congestion_control");
        let allowed = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_allowed_congestion_control");

        match (available, allowed) {
            (Ok(available), Ok(allowed)) => Self::from_lists(&available, &allowed),
            _ => Self::Unknown,
        }
    }

    /// Returns what an administrator can do to make BBR available.
    pub fn advice(self) -> Option<&'static str> {
        match self {
            Self::NotLoaded => Some(LOAD_ADVICE),
            Self::NotAllowed => Some(ALLOW_ADVICE),
            Self::Allowed | Self::Unknown => None,
        }
    }

    fn from_lists(available: &str, allowed: &str) -> Self {
        if allowed.split_whitespace().any(|name| name == "bbr") {
            Self::Allowed
        } else if available.split_whitespace().any(|name| name == "bbr") {
            Self::NotAllowed
        } else {
            Self::NotLoaded
        }
    }
}

/// `is_enabled` is the agent's `bbr` setting.
pub(super) fn bbr_check(support: BbrSupport, is_enabled: bool) -> CheckResult {
    match support.advice() {
        _ if !is_enabled => CheckKind::Bbr.skipped("turned off in the agent's config file"),
        Some(advice) => CheckKind::Bbr.warning(
            "BBR congestion control is not available, so packet loss slows each transfer",
            advice,
        ),
        None if support == BbrSupport::Allowed => {
            CheckKind::Bbr.passed("BBR congestion control is available")
        }
        None => {
            CheckKind::Bbr.skipped("this system does not list its congestion control algorithms")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CheckStatus;

    #[test]
    fn advice_matches_what_the_kernel_lacks() {
        for (available, allowed, status, hint) in [
            (
                "reno cubic bbr\n",
                "reno cubic bbr\n",
                CheckStatus::Ok,
                None,
            ),
            (
                "reno cubic bbr\n",
                "reno cubic\n",
                CheckStatus::Warn,
                Some(ALLOW_ADVICE),
            ),
            (
                "reno cubic bbr2\n",
                "reno cubic\n",
                CheckStatus::Warn,
                Some(LOAD_ADVICE),
            ),
        ] {
            let support = BbrSupport::from_lists(available, allowed);
            let check = bbr_check(support, true);
            assert_eq!(
                (check.status, check.hint.as_deref()),
                (status, hint),
                "{available} {allowed}"
            );
            assert_eq!(bbr_check(support, false).status, CheckStatus::Skipped);
        }
    }
}
