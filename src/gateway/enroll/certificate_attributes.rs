//! What an agent's certificate says about its enrollment. A store that was restored from an older
//! backup rebuilds the agent's record from this, without having to trust the agent.

use std::fmt;

use warren_core::id::Name;
use warren_store::{AgentRecord, CustomerRef, GroupRecord};

/// The text form is a list of `key=value` pairs and flags, separated by spaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CertificateAttributes {
    pub(super) group_name: Name,
    pub(super) customer: Option<CustomerRef>,
    pub(super) ephemeral: bool,
    pub(super) allow_relay: bool,
}

impl CertificateAttributes {
    pub(super) fn new(group: &GroupRecord, agent: &AgentRecord) -> Self {
        let group_name = group.name.clone();
        let customer = group.customer.clone();
        Self {
            group_name,
            customer,
            ephemeral: agent.ephemeral,
            allow_relay: agent.allow_relay,
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let customer = match find_value(text, "customer=") {
            Some(customer) => {
                let (id, name) = customer.split_once('/')?;
                Some(CustomerRef {
                    id: id.parse().ok()?,
                    name: name.parse().ok()?,
                })
            }
            None => None,
        };

        let group_name = find_value(text, "group=")?.parse().ok()?;
        Some(Self {
            group_name,
            customer,
            ephemeral: has_flag(text, "ephemeral"),
            allow_relay: has_flag(text, "allow-relay"),
        })
    }
}

impl fmt::Display for CertificateAttributes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group={}", self.group_name)?;
        if let Some(CustomerRef { id, name }) = &self.customer {
            write!(f, " customer={id}/{name}")?;
        }
        f.write_str(if self.ephemeral { " ephemeral" } else { "" })?;
        f.write_str(if self.allow_relay { " allow-relay" } else { "" })
    }
}

/// Returns the rest of the first word that starts with `key`.
fn find_value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.split(' ').find_map(|word| word.strip_prefix(key))
}

fn has_flag(text: &str, flag: &str) -> bool {
    text.split(' ').any(|word| word == flag)
}

#[cfg(test)]
mod tests {
    use warren_core::id::CustomerId;

    use super::*;

    #[test]
    fn attributes_round_trip() {
        let group_name: Name = "ephemeral".parse().unwrap();
        let plain = CertificateAttributes {
            group_name,
            customer: None,
            ephemeral: false,
            allow_relay: false,
        };
        let customer = Some(CustomerRef {
            id: CustomerId::from_random(1),
            name: "acme".parse().unwrap(),
        });
        let full = CertificateAttributes {
            customer,
            ephemeral: true,
            allow_relay: true,
            ..plain.clone()
        };
        for attributes in [plain, full] {
            assert_eq!(
                CertificateAttributes::parse(&attributes.to_string()),
                Some(attributes)
            );
        }
        assert_eq!(CertificateAttributes::parse(""), None);
    }
}
