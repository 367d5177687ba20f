//! Bandwidth limits: their syntax, what they count, and how sessions and agents share them.
//!
//! [`FairQueue`] enforces a rate within one process. [`fair_share`] divides a group's limit among
//! its agents. Each agent computes its share from the demand that its peers report. The gateway
//! paces inbound data too, but only to smooth bursts.

use std::{fmt, num::NonZeroU32, str::FromStr};

use serde::{Deserialize, Serialize};

mod fair_queue;
mod share;
#[cfg(test)]
mod tests;

pub use fair_queue::{FairQueue, FlowTag, QueueUsage, Ticket};
pub use share::{Demand, DemandReport, LimitKey, fair_share, process_share};

/// The lowest limit, in kbit/s. Below it, logins and health checks would time out.
const MIN_KILOBITS: u32 = 64;
const MAX_KILOBITS: u32 = 1_000_000_000;
const BYTES_PER_KILOBIT: u64 = 125;

/// A unit of rate. As in `tc` and on data sheets, the prefixes are decimal.
#[derive(Debug, Clone, Copy)]
struct RateUnit {
    prefix: &'static str,
    kilobits: u32,
}

const KILOBIT: RateUnit = RateUnit {
    prefix: "k",
    kilobits: 1,
};
const MEGABIT: RateUnit = RateUnit {
    prefix: "M",
    kilobits: 1_000,
};
const GIGABIT: RateUnit = RateUnit {
    prefix: "G",
    kilobits: 1_000_000,
};
/// Largest first.
const UNITS: [RateUnit; 3] = [GIGABIT, MEGABIT, KILOBIT];

/// TCP payload of a 1,500-byte IPv4 packet with timestamps, in bytes.
const SEGMENT_PAYLOAD: u64 = 1_448;
/// Ethernet, IPv4 and TCP headers of one packet, in bytes.
const PACKET_OVERHEAD: u64 = 66;
/// Tunnel frame, WebSocket and TLS overhead of one chunk of session data, in bytes.
const CHUNK_OVERHEAD: u64 = 54;

/// Estimates how many bytes a chunk of `payload` bytes takes on an Ethernet link. Limits count
/// these bytes, so that they can be compared with a link's speed.
pub const fn wire_len(payload: u64) -> u64 {
    let stream = payload + CHUNK_OVERHEAD;
    stream + stream.div_ceil(SEGMENT_PAYLOAD) * PACKET_OVERHEAD
}

/// A direction of traffic, as seen from the site.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum TrafficDirection {
    /// From the site to the gateways.
    Outbound,
    /// From the gateways to the site.
    Inbound,
}

impl TrafficDirection {
    pub const ALL: [Self; 2] = [Self::Outbound, Self::Inbound];
}

/// A maximum rate for each direction. The default is no limit.
///
/// It is written as `90Mbit` for both directions, as `outbound=20Mbit,inbound=100Mbit`, or as
/// `none`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct BandwidthLimit {
    /// In kbit/s.
    outbound: Option<NonZeroU32>,
    /// In kbit/s.
    inbound: Option<NonZeroU32>,
}

/// Text is not a valid [`BandwidthLimit`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BandwidthLimitError {
    #[error(
        "invalid rate `{0}`: expected `none` or bits per second with a unit, such as 500kbit, 90Mbit or 1.5Gbit"
    )]
    Rate(String),
    #[error("rate `{0}` is out of range: use 64kbit to 1000Gbit, or `none` for no limit")]
    Range(String),
    #[error(
        "invalid bandwidth limit `{0}`: expected one rate, or one per direction, such as \
         outbound=20Mbit,inbound=100Mbit"
    )]
    Direction(String),
}

impl BandwidthLimit {
    /// Returns the limit in wire bytes per second, or `None` if `direction` is not limited.
    pub fn bytes_per_second(&self, direction: TrafficDirection) -> Option<u64> {
        let kilobits = match direction {
            TrafficDirection::Outbound => self.outbound?,
            TrafficDirection::Inbound => self.inbound?,
        };
        Some(u64::from(kilobits.get()) * BYTES_PER_KILOBIT)
    }

    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the limit as text, or `None` if there is no limit.
    pub fn to_optional_string(self) -> Option<String> {
        (!self.is_unlimited()).then(|| self.to_string())
    }
}

impl FromStr for BandwidthLimit {
    type Err = BandwidthLimitError;

    fn from_str(text: &str) -> Result<Self, BandwidthLimitError> {
        if !text.contains('=') {
            let rate = parse_rate(text.trim())?;
            return Ok(Self {
                outbound: rate,
                inbound: rate,
            });
        }

        let mut limit = Self::default();
        let mut seen = Vec::new();
        for setting in text.split(',') {
            let Some((key, rate)) = setting.split_once('=') else {
                return Err(BandwidthLimitError::Direction(text.to_owned()));
            };
            let direction = TrafficDirection::ALL
                .into_iter()
                .find(|direction| direction.into_str() == key.trim())
                .ok_or_else(|| BandwidthLimitError::Direction(text.to_owned()))?;

            let rate = parse_rate(rate.trim())?;
            if seen.contains(&direction) {
                return Err(BandwidthLimitError::Direction(text.to_owned()));
            }
            seen.push(direction);

            match direction {
                TrafficDirection::Outbound => limit.outbound = rate,
                TrafficDirection::Inbound => limit.inbound = rate,
            }
        }

        Ok(limit)
    }
}

impl fmt::Display for BandwidthLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.outbound, self.inbound) {
            (None, None) => f.write_str("none"),
            (Some(both), Some(inbound)) if both == inbound => f.write_str(&format_rate(both)),
            (Some(outbound), None) => write!(f, "outbound={}", format_rate(outbound)),
            (None, Some(inbound)) => write!(f, "inbound={}", format_rate(inbound)),
            (Some(outbound), Some(inbound)) => {
                write!(
                    f,
                    "outbound={},inbound={}",
                    format_rate(outbound),
                    format_rate(inbound)
                )
            }
        }
    }
}

crate::text_value!(BandwidthLimit);

/// Parses `90Mbit`, `90Mbit/s` or `90Mbps` into kbit/s, and `none` into `None`. A capital `B` means
/// bytes, and is rejected rather than taken for an eighth of what was meant.
fn parse_rate(text: &str) -> Result<Option<NonZeroU32>, BandwidthLimitError> {
    if text == "none" {
        return Ok(None);
    }

    let Some(unit_start) = text.find(|c: char| c.is_ascii_alphabetic()) else {
        return Err(BandwidthLimitError::Rate(text.to_owned()));
    };
    let (number, unit) = text.split_at(unit_start);

    let prefix = ["bit", "bit/s", "bps", "b/s"]
        .into_iter()
        .find_map(|suffix| unit.strip_suffix(suffix));
    let unit = UNITS
        .into_iter()
        .find(|unit| prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case(unit.prefix)))
        .ok_or_else(|| BandwidthLimitError::Rate(text.to_owned()))?;

    let number: f64 = number
        .trim_end()
        .parse()
        .map_err(|_| BandwidthLimitError::Rate(text.to_owned()))?;
    match (number * f64::from(unit.kilobits)).round() as u32 {
        kilobits @ MIN_KILOBITS..=MAX_KILOBITS => Ok(NonZeroU32::new(kilobits)),
        _ => Err(BandwidthLimitError::Range(text.to_owned())),
    }
}

fn format_rate(kilobits: NonZeroU32) -> String {
    let unit = UNITS
        .into_iter()
        .find(|unit| kilobits.get() >= unit.kilobits)
        .unwrap_or(KILOBIT);
    let number = f64::from(kilobits.get()) / f64::from(unit.kilobits);
    format!("{number}{}bit", unit.prefix)
}
