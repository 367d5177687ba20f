//! Why the egress policies have denied a destination. Only the site learns this, because it would
//! let a gateway explore the site's names and addresses.

use std::{collections::BTreeMap, fmt, net::IpAddr, sync::Arc};

use parking_lot::Mutex;
use warren_agent_records::SITE_ONLY_LOG;
use warren_core::{
    config::MAX_RESOURCES,
    net::destination::{EgressDenial, Target},
};

/// The rule or the DNS failure behind a denial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DenialReason {
    /// The rules deny the host name, so it was not looked up.
    Name(EgressDenial),
    /// The rules deny the address that the host is, or resolves to.
    Address(IpAddr, EgressDenial),
    /// The rules need the address of the host name, and the lookup failed with this error.
    Dns(String),
}

impl fmt::Display for DenialReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (subject, denial) = match self {
            Self::Name(denial) => ("its name".to_owned(), denial),
            Self::Address(address, denial) => (address.to_string(), denial),
            Self::Dns(error) => return write!(f, "DNS lookup failed: {error}"),
        };
        match denial {
            EgressDenial::Denied(pattern) => write!(f, "{subject} matches the deny rule {pattern}"),
            EgressDenial::MetadataEndpoint(_) => write!(
                f,
                "{subject} is a cloud metadata address, which is blocked unless listed in `egress.allow`"
            ),
            EgressDenial::NotListed => write!(f, "{subject} matches no allow rule for this port"),
        }
    }
}

/// The destinations that the site's policy denied when they were last tried. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct SiteDenials(Arc<Mutex<BTreeMap<Target, DenialReason>>>);

impl SiteDenials {
    /// Remembers a denial, and writes it to the site's log unless it is already known.
    pub fn record(&self, target: &Target, reason: DenialReason) {
        let mut denials = self.0.lock();
        if denials.get(target) == Some(&reason) {
            return;
        }

        // A gateway can name any number of targets. Those that still matter are recorded again.
        if denials.len() >= 2 * MAX_RESOURCES {
            denials.clear();
        }
        denials.insert(target.clone(), reason.clone());
        drop(denials);

        tracing::warn!(target: SITE_ONLY_LOG, destination = %target, %reason, "egress denied");
    }

    /// Records that the site's policy did not deny `target`.
    pub fn forget(&self, target: &Target) {
        self.0.lock().remove(target);
    }

    pub fn reason(&self, target: &Target) -> Option<DenialReason> {
        self.0.lock().get(target).cloned()
    }
}
