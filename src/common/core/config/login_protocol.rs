//! The table of login protocols: those in which callers log in with a token and agents with the
//! site's account.
//!
//! Config keys, CLI flags, API conversions, endpoint URLs and feature levels are all derived from
//! this file. The wire protocols themselves are in `warren-protocols`. See "Adding a protocol" in
//! `CONTRIBUTING.md`.

use super::keyword_enum::keywords;
use crate::id::{GroupId, Name};

keywords! {
    /// A protocol in which the gateway authenticates the caller, and the agent logs in to the
    /// target. Each name is also that of a field and a `ResourceType` in `proto/resource.proto`.
    LoginProtocol {
        Postgres = "postgres",
        Mysql = "mysql",
        Sqlserver = "sqlserver",
        Ldap = "ldap",
    }
}

/// Makes a user name valid where it must be a list of attributes.
const COMMON_NAME_PREFIX: &str = "cn=";

/// Returns the resource that a client's user name names, if it has the form of
/// [`LoginProtocol::user_for`]. It may follow any text and an `@`.
pub fn resource_in_user(user: &str) -> Option<(GroupId, Name)> {
    let name = user.rsplit('@').next()?;
    let (group, resource) = name
        .strip_prefix(COMMON_NAME_PREFIX)
        .unwrap_or(name)
        .split_once('.')?;
    Some((group.parse().ok()?, resource.parse().ok()?))
}

impl LoginProtocol {
    /// Returns the user name that ties a login to one resource, such as `grp-0k3v9m2xqd.orders`.
    ///
    /// The gateway's certificate is valid on all of its ports, so TLS alone does not tell a client
    /// which resource it has reached. The name is at most 81 bytes long, which every client library
    /// accepts.
    pub fn user_for(self, group: GroupId, resource: &Name) -> String {
        let prefix = if self.info().user_attributes.is_empty() {
            ""
        } else {
            COMMON_NAME_PREFIX
        };
        format!("{prefix}{group}.{resource}")
    }

    /// Returns the properties of the protocol.
    pub const fn info(self) -> ProtocolInfo {
        match self {
            Self::Postgres => ProtocolInfo {
                flag_help: "PostgreSQL account that agents log in with on behalf of callers, such as \
                            user=app,password=secret:orders-db",
                feature_level: 5,
                has_writable_check: true,
                tracks_transactions: true,
                routes_by_host_name: true,
                database: DatabaseUse::DefaultsToUser,
                user_attributes: &[],
                implicit_tls_ports: &[],
                url_template: "postgresql://{user}:{token}@{address}/{database}?sslmode=verify-full",
            },
            Self::Mysql => ProtocolInfo {
                flag_help: "MySQL or MariaDB account that agents log in with; takes the same settings as \
                            --postgres",
                feature_level: 5,
                has_writable_check: true,
                tracks_transactions: true,
                // The server sends the first packet, before the client could name a host.
                routes_by_host_name: false,
                database: DatabaseUse::Optional,
                user_attributes: &[],
                implicit_tls_ports: &[],
                // MySQL Reference Manual, "Connecting to the Server Using URI-Like Strings or
                // Key-Value Pairs".
                url_template: "mysql://{user}:{token}@{address}/{database}?ssl-mode=VERIFY_IDENTITY",
            },
            Self::Sqlserver => ProtocolInfo {
                flag_help: "SQL Server account that agents log in with; takes the same settings as --postgres",
                feature_level: 8,
                has_writable_check: false,
                tracks_transactions: false,
                routes_by_host_name: true,
                database: DatabaseUse::Optional,
                user_attributes: &[],
                implicit_tls_ports: &[],
                url_template: "sqlserver://{user}:{token}@{address}?database={database}&encrypt=true&TrustServerCertificate=false",
            },
            Self::Ldap => ProtocolInfo {
                flag_help: "Directory account that agents bind with, such as \
                            user=cn=warren,dc=corp,password=secret:directory",
                feature_level: 11,
                has_writable_check: false,
                tracks_transactions: false,
                routes_by_host_name: true,
                database: DatabaseUse::Unsupported,
                // RFC 4514, section 3.
                user_attributes: &["c", "cn", "dc", "l", "o", "ou", "st", "street", "uid"],
                // LDAPS, and Active Directory's global catalog over LDAPS.
                implicit_tls_ports: &[636, 3269],
                // LDAP URLs cannot carry credentials (RFC 4516).
                url_template: "ldaps://{address}",
            },
        }
    }
}

/// The properties of a login protocol that code outside its frontend and backend depends on.
#[derive(Debug, Clone, Copy)]
pub struct ProtocolInfo {
    /// The help text of the protocol's flag in `warren resources create`.
    pub flag_help: &'static str,
    /// The feature level that a group needs to have a resource of this type. Each new protocol adds
    /// a level.
    pub feature_level: u32,
    /// Whether a health check can require that the server accepts writes.
    pub has_writable_check: bool,
    /// Whether the frontend tracks transactions, so that a session can be closed between two of
    /// them.
    pub tracks_transactions: bool,
    /// Whether clients can reach a resource at the gateway's main port, by its TLS server name.
    pub routes_by_host_name: bool,
    pub database: DatabaseUse,
    /// The lowercase attribute names, such as `dc`, that may follow a comma within a user name such
    /// as `cn=app,dc=corp`. Empty if user names cannot contain commas.
    pub user_attributes: &'static [&'static str],
    /// The target ports at which connections start with a TLS handshake, unless `implicit_tls` is
    /// set. If this is empty, the protocol has no such setting.
    pub implicit_tls_ports: &'static [u16],
    /// A caller's connection URL, with placeholders for `{user}`, `{token}`, `{address}` and
    /// `{database}`.
    pub url_template: &'static str,
}

/// Whether a protocol's login selects a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatabaseUse {
    /// The protocol has no databases, and the `database` setting is rejected.
    Unsupported,
    Optional,
    /// Every session has a database. By default, it has the same name as the user that agents log
    /// in as.
    DefaultsToUser,
}

/// The protocol between callers and the gateway, for resources whose traffic the gateway parses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Login(LoginProtocol),
    Http,
}

impl Protocol {
    /// See [`ProtocolInfo::tracks_transactions`].
    pub const fn tracks_transactions(self) -> bool {
        matches!(self, Self::Login(protocol) if protocol.info().tracks_transactions)
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Login(protocol) => protocol.as_str(),
            Self::Http => "http",
        }
    }

    /// Whether clients can reach a resource at the gateway's main port, by its TLS server name.
    pub const fn routes_by_host_name(self) -> bool {
        match self {
            Self::Login(protocol) => protocol.info().routes_by_host_name,
            Self::Http => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issued_user_names_its_resource_in_every_protocol() {
        let named = (GroupId::from_random(7), "orders.v2".parse().unwrap());
        for protocol in LoginProtocol::ALL {
            let user = protocol.user_for(named.0, &named.1);
            assert_eq!(resource_in_user(&user).as_ref(), Some(&named), "{user}");
            assert_eq!(
                resource_in_user(&format!("scram.etl@{user}")).as_ref(),
                Some(&named),
                "{user}"
            );
        }
        for user in [
            "",
            "etl",
            "site.orders",
            "ann@corp.example",
            "cn=etl,dc=corp",
        ] {
            assert_eq!(resource_in_user(user), None, "{user}");
        }
    }
}
