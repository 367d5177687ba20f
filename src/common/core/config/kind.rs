//! The type of a resource, together with the settings of that type.

use std::fmt;

use super::{Http, Login, Speaks, keyword::keywords};
use crate::{destination::Target, id::Name};

keywords! {
    /// The type of a resource, without its settings.
    ResourceType {
        Tcp = "tcp",
        Postgres = "postgres",
        Mysql = "mysql",
        Sqlserver = "sqlserver",
        Http = "http",
        Folder = "folder",
        Commands = "commands",
    }
}

/// What a resource connects its callers to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ResourceKind {
    /// Bytes are forwarded without inspection.
    Tcp(Target),
    /// Callers log in with their tokens, and agents with the site's account.
    Database(Box<Database>),
    /// An HTTP application. Each request is a session.
    Http(Target, Box<Http>),
    /// A directory that the agents' config files define under this name.
    Folder(Name),
    /// A set of commands that the agents' config files define under this name.
    Commands(Name),
}

/// A database server and the site's account on it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Database {
    pub engine: Engine,
    pub target: Target,
    pub login: Login,
}

/// The wire protocol of a database server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Engine {
    Postgres,
    /// MySQL or MariaDB.
    Mysql,
    Sqlserver,
}

/// Something that agents serve themselves, by its name in their config files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Offer<'a> {
    Commands(&'a str),
    Folder(&'a str),
}

impl ResourceKind {
    pub fn resource_type(&self) -> ResourceType {
        match self {
            Self::Tcp(_) => ResourceType::Tcp,
            Self::Database(database) => match database.engine {
                Engine::Postgres => ResourceType::Postgres,
                Engine::Mysql => ResourceType::Mysql,
                Engine::Sqlserver => ResourceType::Sqlserver,
            },
            Self::Http(..) => ResourceType::Http,
            Self::Folder(_) => ResourceType::Folder,
            Self::Commands(_) => ResourceType::Commands,
        }
    }

    /// The address that agents connect to. `None` for what they serve themselves.
    pub fn target(&self) -> Option<&Target> {
        match self {
            Self::Tcp(target) | Self::Http(target, _) => Some(target),
            Self::Database(database) => Some(&database.target),
            Self::Folder(_) | Self::Commands(_) => None,
        }
    }

    /// The same settings with another target. `None` for types without a target.
    pub fn with_target(&self, target: Target) -> Option<Self> {
        match self {
            Self::Tcp(_) => Some(Self::Tcp(target)),
            Self::Database(database) => {
                Some(Self::Database(Box::new(Database { target, ..(**database).clone() })))
            }
            Self::Http(_, http) => Some(Self::Http(target, http.clone())),
            Self::Folder(_) | Self::Commands(_) => None,
        }
    }

    /// The secrets with which agents authenticate to the target.
    pub fn credentials(&self) -> Vec<&Name> {
        match self {
            Self::Database(database) => vec![&database.login.password.secret],
            Self::Http(_, http) => http.secrets().collect(),
            Self::Tcp(_) | Self::Folder(_) | Self::Commands(_) => Vec::new(),
        }
    }
}

impl fmt::Display for ResourceKind {
    /// The target, such as `db.corp:5432`, or what agents serve instead, such as `folder invoices`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(target) | Self::Http(target, _) => target.fmt(f),
            Self::Database(database) => database.target.fmt(f),
            Self::Folder(name) => write!(f, "folder {name}"),
            Self::Commands(name) => write!(f, "command set {name}"),
        }
    }
}

impl ResourceType {
    /// The protocol between callers and the gateway. `None` if bytes are forwarded without inspection.
    pub const fn protocol(self) -> Option<Speaks> {
        match self {
            Self::Tcp => None,
            Self::Postgres => Some(Speaks::Postgres),
            Self::Mysql => Some(Speaks::Mysql),
            Self::Sqlserver => Some(Speaks::Sqlserver),
            Self::Http | Self::Folder | Self::Commands => Some(Speaks::Http),
        }
    }

    pub const fn has_target(self) -> bool {
        match self {
            Self::Tcp | Self::Postgres | Self::Mysql | Self::Sqlserver | Self::Http => true,
            Self::Folder | Self::Commands => false,
        }
    }
}
