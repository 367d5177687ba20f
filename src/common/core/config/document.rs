//! The config document that operators edit: the group's config plus each resource's listen address.

use std::{
    collections::BTreeMap,
    fmt,
    net::{AddrParseError, IpAddr, SocketAddr},
    str::FromStr,
};

use serde::Serialize;

use super::{GroupConfig, MAX_RESOURCES, Resource, ResourceSpec, spec::SpecError};
use crate::{
    bandwidth::BandwidthLimit,
    id::Name,
    net::destination::EgressRules,
    settings::{
        config_reader::{ConfigError, ProblemCollector, SectionReader, is_blank, parse_yaml},
        config_schema::to_yaml,
    },
};

/// The address on which the gateway accepts a resource's callers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ListenAddress {
    /// The IP address to listen on, or `None` for the gateway's default.
    pub host: Option<IpAddr>,
    /// The port to listen on, or 0 for any free port.
    pub port: u16,
}

/// A group's config together with the gateway's listen addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupDocument {
    pub config: GroupConfig,
    /// The listen address of each resource that has one in the document.
    pub listen: BTreeMap<Name, ListenAddress>,
}

#[derive(Serialize)]
struct SerializedDocument<'a> {
    resources: BTreeMap<&'a Name, SerializedResource<'a>>,
    #[serde(skip_serializing_if = "EgressRules::is_empty")]
    destinations: &'a EgressRules,
    #[serde(skip_serializing_if = "BandwidthLimit::is_unlimited")]
    bandwidth: BandwidthLimit,
}

#[derive(Serialize)]
struct SerializedResource<'a> {
    #[serde(flatten)]
    resource: &'a Resource,
    #[serde(skip_serializing_if = "Option::is_none")]
    listen: Option<String>,
}

impl GroupDocument {
    /// Parses a document that replaces the whole config. `{}` deletes every resource.
    ///
    /// # Errors
    ///
    /// Fails if the document is invalid or empty. An empty file is more likely an accident than a
    /// request to delete everything.
    pub fn parse(origin: &str, text: &str) -> Result<Self, ConfigError> {
        let root = parse_yaml(origin, text)?;
        // Serializers write `null` for an empty value.
        if is_blank(text) || root.is_null() {
            let message = "the document is empty; to delete all resources, submit a document containing only {}";
            return Err(ConfigError::for_document(origin, message));
        }
        let problems = ProblemCollector::default();
        let document = Self::read(SectionReader::root(root, &problems), &mut |_, _| {});
        problems
            .into_result(origin, document)
            .map_err(|error| error.with_line_numbers(text))
    }

    /// Reads a document from the remaining keys of `root`. Invalid resources are reported to its
    /// collector and left out. Calls `read_extra_keys` with the name and the keys of each resource.
    pub fn read(
        mut root: SectionReader<'_>,
        read_extra_keys: &mut dyn FnMut(&str, &mut SectionReader<'_>),
    ) -> Self {
        let mut document = Self::default();
        let entries = root.entries("resources");
        if entries.len() > MAX_RESOURCES {
            let message = format!(
                "too many resources: {} (the limit is {MAX_RESOURCES})",
                entries.len()
            );
            root.report("resources", message);
        }

        for (name, value) in entries.into_iter().take(MAX_RESOURCES) {
            let path = root.path_of(&format!("resources.{name}"));
            let mut fields = SectionReader::at_path(path, value, root.problems());
            read_extra_keys(&name, &mut fields);
            document.read_resource(&name, &mut fields);
            fields.finish();
        }

        root.reject_empty_list("destinations.allow", EgressRules::EMPTY_ALLOW_ADVICE);
        document.config.destinations = root.read_key("destinations").unwrap_or_default();
        document.config.bandwidth = root.read_key("bandwidth").unwrap_or_default();

        root.finish();
        document
    }

    fn read_resource(&mut self, name: &str, fields: &mut SectionReader<'_>) {
        let name = name
            .parse::<Name>()
            .map_err(|error| fields.report_section(error));
        let resource = ResourceSpec::read(fields).map(Resource::try_from);
        if let Some(Err(SpecError(errors))) = &resource {
            for error in errors {
                fields.report(&error.field, &error.message);
            }
        }

        let listen = fields.read_key("listen");
        let Ok(name) = name else { return };

        if let Some(address) = listen {
            self.listen.insert(name.clone(), address);
        }
        if let Some(Ok(resource)) = resource {
            self.config.resources.insert(name, resource);
        }
    }

    /// Serializes the document in the form that [`Self::parse`] reads.
    pub fn to_yaml(&self) -> String {
        let resources = self.config.resources.iter().map(|(name, resource)| {
            (
                name,
                SerializedResource {
                    resource,
                    listen: self.listen.get(name).map(ToString::to_string),
                },
            )
        });
        let destinations = &self.config.destinations;
        let bandwidth = self.config.bandwidth;
        to_yaml(&SerializedDocument {
            resources: resources.collect(),
            destinations,
            bandwidth,
        })
    }
}

impl ListenAddress {
    pub fn with_default_host(self, host: IpAddr) -> SocketAddr {
        SocketAddr::new(self.host.unwrap_or(host), self.port)
    }

    /// Converts an address on a gateway whose default listen host is `host`. If it is on that host,
    /// the result refers to each gateway's own default. An IPv4-mapped address becomes the IPv4
    /// address.
    pub fn from_local(address: SocketAddr, host: IpAddr) -> Self {
        Self {
            host: Some(address.ip().to_canonical()).filter(|ip| *ip != host),
            port: address.port(),
        }
    }
}

crate::text_value!(ListenAddress);

impl FromStr for ListenAddress {
    type Err = ListenError;

    fn from_str(text: &str) -> Result<Self, ListenError> {
        if let Ok(port) = text.strip_prefix(':').unwrap_or(text).parse() {
            return Ok(Self { host: None, port });
        }
        let named = text
            .strip_prefix("localhost:")
            .map(|port| format!("127.0.0.1:{port}"));
        let parsed: Result<SocketAddr, AddrParseError> = named.as_deref().unwrap_or(text).parse();
        let address = parsed.map_err(|_| ListenError(text.to_owned()))?;
        Ok(Self {
            host: Some(address.ip()),
            port: address.port(),
        })
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host {
            Some(host) => SocketAddr::new(host, self.port).fmt(f),
            None => self.port.fmt(f),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid listen address `{0}`: expected PORT or IP:PORT, such as 127.0.0.1:5432")]
pub struct ListenError(String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_addresses_are_parsed_apart_from_the_group_config() {
        let text = "resources:\n  db: {target: 'db:5432', listen: 5432}\n  web: {target: 'web:80', listen: '10.0.0.7:8080'}\n  \
                    bare: {target: 'a:1'}\n";
        let document = GroupDocument::parse("t", text).unwrap();
        let rendered: Vec<_> = document
            .listen
            .iter()
            .map(|(name, at)| format!("{name} {at}"))
            .collect();
        assert_eq!(rendered, ["db 5432", "web 10.0.0.7:8080"]);
        assert_eq!(
            GroupDocument::parse("t", &document.to_yaml()).unwrap(),
            document
        );
        assert_eq!(
            GroupDocument::parse("t", &document.config.to_yaml())
                .unwrap()
                .config,
            document.config
        );

        let error = GroupDocument::parse("t", "resources: {db: {target: 'db:1', listen: here}}")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("resources.db.listen: invalid listen address `here`"),
            "{error}"
        );
        assert!(
            "::1".parse::<ListenAddress>().is_err(),
            "an IPv6 address is not port 1"
        );
    }

    #[test]
    fn default_host_maps_to_each_gateways_own_host() {
        let [local, remote] = [1, 2].map(|last| IpAddr::from([127, 0, 0, last]));
        let own = ListenAddress::from_local(SocketAddr::new(local, 5000), local);
        assert_eq!(own.with_default_host(remote), SocketAddr::new(remote, 5000));
        let fixed = ListenAddress::from_local(SocketAddr::new(remote, 5000), local);
        assert_eq!(
            fixed.with_default_host(local),
            SocketAddr::new(remote, 5000)
        );
    }

    #[test]
    fn empty_document_is_rejected() {
        for text in ["", "\n  \n", "# resources\n", "null", "---\n", "~"] {
            let error = GroupDocument::parse("site.yaml", text)
                .unwrap_err()
                .to_string();
            assert!(error.contains("document is empty"), "{error}");
        }
        assert_eq!(
            GroupDocument::parse("site.yaml", "{}"),
            Ok(GroupDocument::default())
        );
    }

    #[test]
    fn empty_allow_list_is_rejected() {
        for text in [
            "destinations: {allow: []}",
            "destinations:\n  allow:\n  # - 10.0.0.0/8\n",
        ] {
            let error = GroupDocument::parse("t", text).unwrap_err().to_string();
            assert!(
                error.contains("destinations.allow: must not be empty"),
                "{error}"
            );
        }
        let deny_only = GroupDocument::parse("t", "destinations: {deny: ['*']}").unwrap();
        assert_eq!(
            GroupDocument::parse("t", &deny_only.to_yaml()),
            Ok(deny_only)
        );
    }
}
