//! Versions, the names of release binaries, and the support window.

use std::{env::consts, fmt, hint::black_box, str::FromStr};

use jiff::{ToSpan, civil::Date};
pub use semver::Version;

pub mod rollout;

/// Every release and its date, oldest first. Each has fixtures in `cluster-tests/upgrade/releases`.
pub const RELEASES: &[(Version, Date)] = &[(Version::new(0, 1, 0), Date::constant(2026, 12, 31))];
/// A gateway supports the agents that were released up to this many months before it.
pub const SUPPORT_MONTHS: i32 = 12;
/// How many months before an agent's support ends it gets a warning.
const WARNING_MONTHS: i32 = 3;
/// Maximum size of a release binary, in bytes. It leaves room for a debug build.
pub const MAX_BINARY_BYTES: u64 = 512 << 20;
/// What minisign appends to the name of a file for its signature.
pub const SIGNATURE_SUFFIX: &str = ".minisig";

/// Returns the version of this binary.
pub fn version() -> &'static str {
    // The binary holds the version only here, where tools can find it without running the binary.
    const STAMP: &str = concat!("warren-version:", env!("CARGO_PKG_VERSION"));
    &black_box(STAMP)[STAMP.len() - env!("CARGO_PKG_VERSION").len()..]
}

/// Returns [`version`] in the form that can be compared.
pub fn own_version() -> Version {
    version().parse().expect("Cargo checks the version")
}

/// Returns the operating system and CPU architecture of this binary, such as `linux/x86_64`.
pub fn own_platform() -> String {
    format!("{}/{}", consts::OS, consts::ARCH)
}

/// The file name of a release binary: `warren-VERSION-OS-ARCH`, with `.exe` for Windows. The
/// signature covers it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BinaryName {
    pub version: Version,
    /// As in [`own_platform`].
    pub platform: String,
}

impl BinaryName {
    /// Names the binary of `version` for this process's platform.
    pub fn for_own_platform(version: Version) -> Self {
        let platform = own_platform();
        Self { version, platform }
    }
}

impl fmt::Display for BinaryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_windows = self.platform.starts_with("windows/");
        let extension = if is_windows { ".exe" } else { "" };
        let platform = self.platform.replace('/', "-");
        write!(f, "warren-{}-{platform}{extension}", self.version)
    }
}

impl FromStr for BinaryName {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let stem = text.strip_prefix("warren-").ok_or(())?;
        let (rest, arch) = stem.trim_end_matches(".exe").rsplit_once('-').ok_or(())?;
        let (version, os) = rest.rsplit_once('-').ok_or(())?;
        let name = Self {
            version: version.parse().map_err(drop)?,
            platform: format!("{os}/{arch}"),
        };

        let is_plain = name
            .platform
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_/".contains(&byte));
        if !is_plain || name.to_string() != text {
            return Err(());
        }
        Ok(name)
    }
}

/// Whether a gateway supports an agent's version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    Supported,
    /// Gateways that are released after this date will not support it.
    Ending(Date),
    Unsupported,
}

impl Support {
    /// Judges the version `agent` at a gateway of the version `gateway`. A version that is not in
    /// `releases` has the date of the release before it.
    ///
    /// Only a gateway's upgrade ends support, never the calendar. An agent that is as new as the
    /// gateway gets no warning, because there is nothing to update it to.
    pub fn judge(
        releases: &[(Version, Date)],
        agent: &Version,
        gateway: &Version,
        today: Date,
    ) -> Self {
        if agent >= gateway {
            return Self::Supported;
        }
        let Some(released) = Self::release_date(releases, agent) else {
            return Self::Unsupported;
        };

        let end = released.saturating_add(SUPPORT_MONTHS.months());
        if Self::release_date(releases, gateway) > Some(end) {
            Self::Unsupported
        } else if today >= end.saturating_sub(WARNING_MONTHS.months()) {
            Self::Ending(end)
        } else {
            Self::Supported
        }
    }

    /// Returns the date of the last release up to `version`. A prerelease counts as its final version.
    fn release_date(releases: &[(Version, Date)], version: &Version) -> Option<Date> {
        let final_version = Version::new(version.major, version.minor, version.patch);
        let (_, date) = releases
            .iter()
            .rfind(|(released, _)| *released <= final_version)?;
        Some(*date)
    }
}

#[cfg(test)]
mod tests {
    use jiff::civil::date;

    use super::*;

    #[test]
    fn this_version_is_the_last_release_or_follows_it() {
        assert!(RELEASES.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1));
        assert!(RELEASES.last().unwrap().0 <= own_version());
        assert_eq!(version(), env!("CARGO_PKG_VERSION"));
    }

    #[test]
    fn binary_names_round_trip_and_other_files_are_not_binaries() {
        for (text, platform) in [
            ("warren-0.1.0-linux-x86_64", "linux/x86_64"),
            ("warren-1.2.3-rc-1-linux-aarch64", "linux/aarch64"),
            ("warren-0.1.0-windows-x86_64.exe", "windows/x86_64"),
        ] {
            let name: BinaryName = text.parse().unwrap();
            assert_eq!(name.platform, platform);
            assert_eq!(name.to_string(), text);
        }
        for text in [
            "warren",
            "warren-0.1-linux-x86_64",
            "warren-0.1.0-linux-x86_64.minisig",
            "warren-0.1.0-linux-x86_64.exe",
            "warren-0.1.0-windows-x86_64",
            "warren-0.1.0-linux-$(id)",
            "warren-0.1.0-../..-x86_64",
            "warren-0.1.0-x86_64-unknown-linux-musl.tar.gz",
        ] {
            assert_eq!(text.parse::<BinaryName>(), Err(()), "{text}");
        }
    }

    #[test]
    fn support_ends_with_a_gateway_that_is_over_a_year_newer() {
        let releases = [
            (Version::new(1, 0, 0), date(2027, 1, 15)),
            (Version::new(1, 1, 0), date(2027, 6, 1)),
            (Version::new(1, 2, 0), date(2028, 1, 15)),
            (Version::new(1, 3, 0), date(2028, 1, 16)),
        ];
        let ending = Support::Ending(date(2028, 1, 15));
        for (agent, gateway, today, expected) in [
            ("1.0.0", "1.1.0", date(2027, 10, 14), Support::Supported),
            ("1.0.0", "1.1.0", date(2027, 10, 15), ending),
            ("1.0.0", "1.1.0", date(2040, 1, 1), ending),
            ("1.0.7", "1.2.0", date(2028, 1, 15), ending),
            ("1.0.0", "1.3.0", date(2028, 1, 16), Support::Unsupported),
            ("1.1.0-rc.1", "1.3.0", date(2028, 1, 16), Support::Supported),
            ("0.9.0", "1.0.0", date(2027, 1, 15), Support::Unsupported),
            ("1.0.0", "1.0.0", date(2040, 1, 1), Support::Supported),
            ("2.0.0", "1.0.0", date(2040, 1, 1), Support::Supported),
        ] {
            let agent: Version = agent.parse().unwrap();
            let judged = Support::judge(&releases, &agent, &gateway.parse().unwrap(), today);
            assert_eq!(judged, expected, "{agent} at {gateway} on {today}");
        }
    }
}
