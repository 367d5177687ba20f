//! [`ConfigValue`] for the standard library's types and this crate's.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    str::FromStr,
    time::Duration,
};

use serde_json::{Value, json};

use super::{ConfigValue, Shape};
use crate::{
    bandwidth::BandwidthLimit,
    config::{AgentLabel, IpNetwork, TokenUrl},
    id::Name,
    limits::quota::{MAX_LIMIT, Quota, Quotas},
    net::{
        destination::{DestinationPattern, Target},
        resource_hostname::Domain,
        trusted_proxies::TrustedProxies,
    },
    secret_policy::{MinTls, SecretUse, ServerPin, VirtualHost},
    settings::{
        config_reader::{SIZE_UNITS, ValueReader, format_duration, format_size},
        log_format::LogFormat,
        threads::ThreadCount,
    },
    text_value,
};

text_value!(
    String,
    IpAddr,
    SocketAddr,
    BandwidthLimit,
    DestinationPattern,
    Domain,
    LogFormat,
    Name,
    Target
);
text_value!(MinTls, SecretUse, ServerPin, TokenUrl, VirtualHost);
text_value!(PathBuf => |path| path.display().to_string(), path: |text| Some(text));
text_value!(IpNetwork => |network| json!(network));
text_value!(ThreadCount => |threads| threads.count());
text_value!(ByteSize => |size| format_size(size.0));

/// A number of bytes, written as `500B`, `64KiB`, `10MiB`, `5GiB` or `1TiB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteSize(pub u64);

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        SIZE_UNITS
            .iter()
            .find_map(|(unit, bytes)| {
                text.strip_suffix(unit)?
                    .parse::<u64>()
                    .ok()?
                    .checked_mul(*bytes)
            })
            .map(Self)
            .ok_or_else(|| {
                format!(
                    "invalid size `{text}`: expected a value such as 500B, 64KiB, 10MiB or 5GiB"
                )
            })
    }
}

impl ConfigValue for bool {
    fn read(reader: ValueReader<'_>) -> Option<Self> {
        reader.boolean()
    }

    fn to_value(&self) -> Value {
        json!(self)
    }

    fn shape() -> Shape {
        Shape::Boolean
    }
}

macro_rules! integer_values {
    ($($type:ty),+) => {$(
        impl ConfigValue for $type {
            fn read(reader: ValueReader<'_>) -> Option<Self> {
                reader.integer(0..=Self::MAX as u64)?.try_into().ok()
            }

            fn to_value(&self) -> Value {
                json!(self)
            }

            fn shape() -> Shape {
                Shape::Integer
            }
        }
    )+};
}

integer_values!(u16, u32, usize);

impl ConfigValue for Duration {
    fn read(reader: ValueReader<'_>) -> Option<Self> {
        reader.duration()
    }

    fn to_value(&self) -> Value {
        format_duration(*self).into()
    }

    fn shape() -> Shape {
        Shape::Duration
    }
}

impl<T: ConfigValue> ConfigValue for Option<T> {
    fn read(reader: ValueReader<'_>) -> Option<Self> {
        if !reader.value.is_null() {
            return Some(T::read(reader));
        }
        // An absent section is read too, so that its keys can be suggested for one at the wrong
        // level.
        reader.problems.ignore_errors(|| T::read(reader));
        Some(None)
    }

    fn to_value(&self) -> Value {
        self.as_ref().map(T::to_value).into()
    }

    fn shape() -> Shape {
        T::shape()
    }
}

/// Invalid items are left out when the list is read, and secret ones when it is written.
impl<T: ConfigValue> ConfigValue for Vec<T> {
    fn read(reader: ValueReader<'_>) -> Option<Self> {
        Some(reader.items()?.into_iter().filter_map(T::read).collect())
    }

    fn to_value(&self) -> Value {
        self.iter()
            .map(T::to_value)
            .filter(|item| !item.is_null())
            .collect()
    }

    fn shape() -> Shape {
        Shape::List(T::shape().into())
    }
}

impl<K: FromStr<Err: Display> + Display + Ord, V: ConfigValue> ConfigValue for BTreeMap<K, V> {
    fn read(reader: ValueReader<'_>) -> Option<Self> {
        let mut map = Self::new();
        for (name, entry) in reader.entries() {
            let name = entry.parse_text(&name);
            map.extend(name.zip(V::read(entry)));
        }
        Some(map)
    }

    fn to_value(&self) -> Value {
        self.iter()
            .map(|(name, value)| (name.to_string(), value.to_value()))
            .collect()
    }

    fn shape() -> Shape {
        Shape::Map(V::shape().into())
    }
}

impl ConfigValue for BTreeSet<AgentLabel> {
    fn read(reader: ValueReader<'_>) -> Option<Self> {
        reader.key_value_list().map(Self::from_iter)
    }

    fn to_value(&self) -> Value {
        json!(self)
    }
}

impl ConfigValue for TrustedProxies {
    fn read(reader: ValueReader<'_>) -> Option<Self> {
        Vec::read(reader).map(Self)
    }

    fn to_value(&self) -> Value {
        json!(self)
    }

    fn shape() -> Shape {
        Vec::<IpNetwork>::shape()
    }
}

impl ConfigValue for Quotas {
    fn read(reader: ValueReader<'_>) -> Option<Self> {
        let mut section = reader.section();
        let mut quotas = Self::default();
        for &quota in Quota::ALL {
            quotas.0.extend(
                section
                    .integer(quota.as_str(), 1..=MAX_LIMIT)
                    .map(|limit| (quota, limit)),
            );
        }
        section.finish();
        Some(quotas)
    }

    fn to_value(&self) -> Value {
        json!(self)
    }

    fn shape() -> Shape {
        Shape::Map(Shape::Integer.into())
    }
}
