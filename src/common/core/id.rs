//! Persistent IDs and user-chosen names.
//!
//! An ID is 50 random bits, written as a prefix and ten characters of Crockford's base 32, such as
//! `agt-0k3v9m2xqd`. IDs are stored by the gateway and never reused.

use std::{fmt, str::FromStr, sync::Arc};

use thiserror::Error;

const ALPHABET: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
const DIGITS: usize = 10;
const BITS: u32 = 50;

/// Why a string is not a valid ID.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{text}` is not {what} ID: expected `{prefix}-` followed by 10 characters")]
pub struct IdError {
    text: String,
    what: &'static str,
    prefix: &'static str,
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u64);

        impl $name {
            /// The prefix of every id of this kind, without the dash.
            pub const PREFIX: &'static str = $prefix;

            /// Creates an ID from the low 50 bits of `random`. Zero becomes one, because zero means
            /// "none" on the wire.
            pub const fn from_random(random: u64) -> Self {
                let bits = random & ((1 << BITS) - 1);
                Self(if bits == 0 { 1 } else { bits })
            }

            /// The id as a number, 1 ..= 2^50 - 1.
            pub const fn number(self) -> u64 {
                self.0
            }

            /// The inverse of [`Self::number`]; `None` outside its bounds.
            pub const fn from_number(number: u64) -> Option<Self> {
                if number == 0 || number >= 1 << BITS { None } else { Some(Self(number)) }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str($prefix)?;
                f.write_str("-")?;
                write_base32(self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                text.strip_prefix(concat!($prefix, "-"))
                    .and_then(read_base32)
                    .and_then(Self::from_number)
                    .ok_or_else(|| IdError { text: text.to_owned(), what: $what, prefix: $prefix })
            }
        }

        crate::text_value!($name);
    };
}

id!(
    /// A customer.
    CustomerId,
    "cus",
    "a customer"
);
id!(
    /// A group: the agents of one site. A group that is deleted and created again gets a new ID.
    GroupId,
    "grp",
    "a group"
);
id!(
    /// An enrolled agent. The number is also its Raft node ID.
    AgentId,
    "agt",
    "an agent"
);
id!(
    /// A gateway. The ID persists across restarts.
    GatewayId,
    "gwy",
    "a gateway"
);
id!(
    /// A registration token.
    TokenId,
    "tok",
    "a token"
);
id!(
    /// A user of the admin API.
    UserId,
    "usr",
    "a user"
);

id!(
    /// A client that may use resources.
    CallerId,
    "clr",
    "a caller"
);

id!(
    /// A lock, which suspends access until it is removed.
    LockId,
    "lck",
    "a lock"
);
id!(
    /// An endpoint that receives lifecycle events.
    WebhookId,
    "whk",
    "a webhook"
);

/// The unit that a gateway's shared capacity is charged to: a customer, or a group that has no
/// customer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display)]
pub enum Tenant {
    #[strum(transparent)]
    Customer(CustomerId),
    #[strum(transparent)]
    Group(GroupId),
}

impl Tenant {
    pub fn of_group(group: GroupId, customer: Option<CustomerId>) -> Self {
        customer.map_or(Self::Group(group), Self::Customer)
    }
}

crate::text_value!(Tenant);

impl FromStr for Tenant {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        text.parse()
            .map(Self::Customer)
            .or_else(|_| text.parse().map(Self::Group))
    }
}

fn write_base32(number: u64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    for digit in (0..DIGITS).rev() {
        let value = (number >> (digit * 5)) & 31;
        write!(f, "{}", ALPHABET[value as usize] as char)?;
    }
    Ok(())
}

fn read_base32(text: &str) -> Option<u64> {
    if text.len() != DIGITS {
        return None;
    }
    text.bytes().try_fold(0, |number, byte| {
        let value = ALPHABET.iter().position(|&letter| letter == byte)?;
        Some(number << 5 | value as u64)
    })
}

/// The name of a resource, group, customer or agent: 1 to 63 characters of `a-z 0-9 - _ .`,
/// starting with a letter or digit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Arc<str>);

/// Why a string is not a valid name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid name `{0}`: use 1 to 63 lowercase letters, digits, hyphens, underscores or periods, \
         starting with a letter or digit"
)]
pub struct NameError(String);

impl Name {
    /// The longest name, in bytes.
    pub const MAX_LEN: usize = 63;

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Converts free text to a name, such as `Acme MS SQL` to `acme-ms-sql`.
    ///
    /// # Errors
    ///
    /// Fails if the text has no ASCII letter or digit.
    pub fn slugify(text: &str) -> Result<Self, NameError> {
        let dashed: String = text
            .trim()
            .to_lowercase()
            .chars()
            .map(|c| {
                if c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.') {
                    c
                } else {
                    '-'
                }
            })
            .collect();
        let slug: String = dashed
            .trim_matches(['-', '_', '.'])
            .chars()
            .take(Self::MAX_LEN)
            .collect();
        slug.parse().map_err(|_| NameError(text.to_owned()))
    }
}

impl FromStr for Name {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        if text.len() <= Self::MAX_LEN
            && text.starts_with(|c| matches!(c, 'a'..='z' | '0'..='9'))
            && text
                .chars()
                .all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '_' | '.'))
        {
            Ok(Self(text.into()))
        } else {
            Err(NameError(text.to_owned()))
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

crate::text_value!(Name);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn id_round_trips(random: u64) {
            let id = AgentId::from_random(random);
            prop_assert_eq!(id.to_string().parse::<AgentId>().unwrap(), id);
            prop_assert_eq!(AgentId::from_number(id.number()), Some(id));
        }

        #[test]
        fn random_text_never_panics(text in ".{0,80}") {
            let _ = text.parse::<GroupId>();
            let _ = text.parse::<Name>();
            if let Ok(name) = Name::slugify(&text) {
                prop_assert_eq!(name.as_str().parse::<Name>().unwrap(), name);
            }
        }
    }

    #[test]
    fn id_with_another_prefix_is_rejected() {
        let agent = AgentId::from_random(7).to_string();
        let error = agent.parse::<GroupId>().unwrap_err().to_string();
        assert_eq!(
            error,
            "`agt-0000000007` is not a group ID: expected `grp-` followed by 10 characters"
        );
    }

    #[test]
    fn slugify_produces_a_valid_name() {
        assert_eq!(
            Name::slugify("Acme MS SQL").unwrap().as_str(),
            "acme-ms-sql"
        );
        assert!(Name::slugify("--").is_err());
        assert!("Upper".parse::<Name>().is_err());
    }
}
