//! Profiles that become TCP resources. Warren does not log in to these servers, so their clients
//! must.

use serde_json::json;
use warren_core::net::destination::Target;

use super::{
    Translator,
    address::{self, ServerUrl},
};
use crate::commands::import::source::{ImportError, SourceNode};

/// Adds a TCP resource that requires a caller token, and reports the profile's remaining keys.
pub(super) fn forward(
    translator: &mut Translator,
    profile: &SourceNode,
    targets: &[Target],
) -> Result<(), ImportError> {
    let name = translator.name_for(profile)?;
    translator
        .plan
        .add_resource(profile, name, "tcp", targets, json!({"callers": "token"}))?;
    report_client_settings(translator, profile);
    Ok(())
}

fn report_client_settings(translator: &mut Translator, profile: &SourceNode) {
    let mut keys: Vec<_> = profile
        .unread()
        .into_iter()
        .map(|node| node.label.as_str())
        .collect();
    keys.dedup();
    let keys = if keys.is_empty() {
        String::new()
    } else {
        format!(" ({})", keys.join(", "))
    };
    translator.omit(
        profile,
        format_args!(
            "forwarded as TCP only; set the credentials and other options in the client{keys}"
        ),
    );
}

pub(super) fn host_and_port(
    translator: &mut Translator,
    profile: &SourceNode,
    default_port: u16,
) -> Result<(), ImportError> {
    let key = if profile.get("hostname").is_some() {
        "hostname"
    } else {
        "host"
    };
    forward(
        translator,
        profile,
        &[address::from_keys(profile, key, Some(default_port))?],
    )
}

pub(super) fn ftp(translator: &mut Translator, profile: &SourceNode) -> Result<(), ImportError> {
    translator.note(
        profile,
        "add a resource for each passive data port, and use the `sticky` policy for all",
    );
    host_and_port(translator, profile, 21)
}

pub(super) fn sap(translator: &mut Translator, profile: &SourceNode) -> Result<(), ImportError> {
    let network = profile.require("network_connection")?.mapping()?;
    let (host, port) = if let Some(host) = network.get("message_server_host") {
        translator.note(
            host,
            "add a resource for each application server that this server refers clients to",
        );
        let port = profile
            .get("jco_overrides")
            .and_then(|overrides| overrides.get("jco.client.msserv"));
        let read_port = |node: &SourceNode| {
            node.text()?
                .parse::<u16>()
                .map_err(|_| node.unsupported("replace the service name with its port"))
        };
        (host, port.map_or(Ok(3600), read_port)?)
    } else {
        let read_number = |node: &SourceNode| {
            let number = node
                .text()?
                .parse::<u16>()
                .ok()
                .filter(|number| *number < 100);
            number.ok_or_else(|| node.malformed("expected a number from 00 to 99"))
        };
        let number = network.get("system_number").map_or(Ok(0), read_number)?;
        // Secure Network Communications (SNC) uses its own port range.
        let base = if network.get("partner_name").is_some() {
            4800
        } else {
            3300
        };
        (network.require("gateway_host")?, base + number)
    };
    forward(
        translator,
        profile,
        &[address::parse_server(host, host.text()?, Some(port), None)?],
    )
}

pub(super) fn jms(translator: &mut Translator, profile: &SourceNode) -> Result<(), ImportError> {
    if matches!(profile.text_of("provider")?, Some("amazon-sqs" | "sqs")) {
        return Err(
            profile.unsupported("Amazon SQS is a public service that clients can reach directly")
        );
    }
    let node = profile
        .get("remoteURI")
        .or(profile.get("brokerURL"))
        .map_or_else(|| profile.require("url"), Ok)?;
    let text = node.text()?;
    let brokers = match text.strip_prefix("failover:") {
        Some(list) => {
            let list = list.trim_start_matches('/');
            let list = list
                .strip_prefix('(')
                .and_then(|list| list.split(')').next())
                .unwrap_or(list);
            split_servers(node, list)?
        }
        None => vec![text],
    };
    let mut targets = Vec::new();
    for broker in brokers {
        let mut url = ServerUrl::parse(node, broker)?;
        let default_port = match url.scheme.as_str() {
            "amqp" => Some(5672),
            "amqps" => Some(5671),
            "tcp" | "nio" => Some(61616),
            "vm" => return Err(node.unsupported("an embedded broker has no network address")),
            _ => None,
        };
        targets.extend(url.targets(node, default_port)?);
    }
    forward(translator, profile, &targets)
}

/// Adds one resource for each broker, because Kafka clients connect to all of them.
pub(super) fn kafka(translator: &mut Translator, profile: &SourceNode) -> Result<(), ImportError> {
    let servers = profile
        .get("url")
        .map_or_else(|| profile.require("bootstrap.servers"), Ok)?;
    let mut targets = Vec::new();
    for node in servers.items() {
        for broker in split_servers(node, node.text()?)? {
            let server = broker
                .split_once("://")
                .map_or(broker, |(_, server)| server);
            targets.push(address::parse_server(
                node,
                server.trim_end_matches('/'),
                None,
                Some(9092),
            )?);
        }
    }
    for target in targets {
        let name = translator.name_for(profile)?;
        translator.plan.add_resource(
            profile,
            name,
            "tcp",
            &[target],
            json!({"callers": "token"}),
        )?;
    }
    translator.note(
        profile,
        "add a resource for any other broker, and connect with `warren connect --proxy`",
    );
    report_client_settings(translator, profile);
    Ok(())
}

/// Splits a list at its commas, unless a comma may be part of a password.
fn split_servers<'a>(node: &SourceNode, list: &'a str) -> Result<Vec<&'a str>, ImportError> {
    if node.text()?.contains('@') {
        return Err(node.unsupported("remove the credentials from the list of servers"));
    }
    Ok(list.split(',').collect())
}
