//! Converts between the API's `Resource` message and core's [`ResourceSpec`].
//!
//! Both have the same JSON form, so the conversions go through JSON and name no field.

use warren_core::{
    config::{
        Resource, ResourceSpec, ResourceType, SourceAcl,
        spec::{FieldError, SpecError},
    },
    settings::config_reader::{ProblemCollector, SectionReader},
};

use super::ConvertError;
use crate::{json, v1};

impl v1::Resource {
    /// Returns a message that has only the settings in `spec`.
    ///
    /// # Errors
    /// Fails if `spec` has several settings blocks.
    pub fn from_spec(spec: &ResourceSpec) -> Result<Self, ConvertError> {
        Ok(json::from_fields("Resource", serde_json::to_value(spec)?)?)
    }

    /// Returns the settings in the message, not yet validated. An empty target counts as none.
    ///
    /// # Errors
    /// Fails on an unknown enum value.
    pub fn to_spec(&self) -> Result<ResourceSpec, ConvertError> {
        let mut message = self.clone();
        // The reader's error for such an interval would be about YAML's syntax. Zero is invalid too,
        // and gets the right error in validation.
        if let Some(check) = &mut message.health_check
            && let Some(interval) = &mut check.interval
            && (interval.nanos != 0 || u32::try_from(interval.seconds).is_err())
        {
            *interval = Default::default();
        }

        let problems = ProblemCollector::default();
        let mut fields = SectionReader::root(json::set_fields("Resource", &message)?, &problems);
        let mut spec = ResourceSpec::read(&mut fields).unwrap_or_default();
        spec.target.take_if(|target| target.is_empty());

        problems.into_result("resource", spec).map_err(|error| {
            let errors = error.problems.into_iter().map(|problem| FieldError {
                field: problem.path,
                message: problem.message,
            });
            SpecError(errors.collect()).into()
        })
    }
}

/// The authentication that the gateway requires for a resource.
pub fn auth(resource: &Resource) -> v1::Auth {
    match resource.callers {
        _ if resource.requires_token() => v1::Auth::Token,
        SourceAcl::Networks(_) => v1::Auth::SourceNetwork,
        _ => v1::Auth::None,
    }
}

/// Returns the API's value for a resource type.
pub fn resource_type(kind: ResourceType) -> v1::ResourceType {
    let name = format!("RESOURCE_TYPE_{}", kind.as_str().to_uppercase());
    v1::ResourceType::from_str_name(&name).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use warren_core::config::{GroupDocument, LoginProtocol};

    use super::*;
    use crate::enum_names::ApiEnum;

    const CONFIG: &str = "
resources:
  tcp: {target: 'a:1', policy: sticky, when_down: accept, proxy_protocol: true, description: d, callers: token}
  networks: {target: 'a:1', allowed_networks: [10.0.0.0/8], health_check: {interval: 30s}}
  postgres: {target: 'a:1', postgres: {user: u, password: {secret: p}, database: d, tls: require}}
  mysql: {target: 'a:1', mysql: {user: u, password: {secret: p}, tls: {ca: {secret: ca}}}}
  sqlserver: {target: 'a:1', sqlserver: {user: u, password: {secret: p}}, health_check: {disabled: true}}
  http: {type: http, target: 'a:1'}
  basic: {target: 'a:1', http: {host: h, auth: {basic: {user: u, password: {secret: p}}}}}
  ntlm: {target: 'a:1', http: {preserve_host: true, allowed_origins: ['https://a'], auth: {ntlm: {user: u, password: {secret: p}}}}}
  bearer: {target: 'a:443', http: {client_certificate: {secret: c}, auth: {bearer: {token: {secret: p}}}}}
  header: {target: 'a:1', http: {tls: verify, auth: {header: {name: x-key, value: {secret: p}}}}}
  oauth:
    target: a:1
    http: {auth: {oauth: {token_url: 'https://l/t', client_id: c, client_secret: {secret: p}, scopes: [a, b]}}}
  routed:
    target: a:1
    fallback_targets: ['b:1']
    agents: {names: [a, b], labels: [zone=dmz], quick_start: 'c:1'}
    policy: active_standby
    resume_timeout: 0s
    max_sessions: 1
    bandwidth: outbound=5Mbit
  path: {target: 'a:1', health_check: {path: /healthz, status: 200-204}}
  expect: {target: 'a:1', health_check: {send: PING, expect: PONG}}
  writable: {target: 'a:1', postgres: {user: u, password: {secret: p}}, health_check: {writable: true}}
  ldap: {target: 'a:1', ldap: {user: 'cn=u', password: {secret: p}, implicit_tls: false}}
  aged: {target: 'a:1', mysql: {user: u, password: {secret: p}}, max_session_age: 90m, compression: zstd}
  folder: {folder: invoices}
  commands: {commands: tools}
";

    #[test]
    fn every_type_round_trips_through_protobuf() {
        for expected in GroupDocument::parse("t", CONFIG)
            .unwrap()
            .config
            .resources
            .into_values()
        {
            let message = v1::Resource::from_spec(&(&expected).into()).unwrap();
            assert_eq!(
                Resource::try_from(message.to_spec().unwrap()).unwrap(),
                expected
            );
        }
    }

    #[test]
    fn every_type_has_the_same_name_in_yaml_and_the_api() {
        for kind in ResourceType::all() {
            assert_eq!(resource_type(kind).json_name(), kind.as_str());
        }
    }

    #[test]
    fn an_empty_update_sets_nothing() {
        assert_eq!(
            v1::Resource::default().to_spec().unwrap(),
            ResourceSpec::default()
        );
        assert_eq!(
            v1::Resource::from_spec(&ResourceSpec::default()).unwrap(),
            Default::default()
        );
    }

    #[test]
    fn every_setting_has_a_field_in_the_message() {
        let message = json::find_message("Resource").unwrap();
        let mut keys = ResourceSpec::plain_keys();
        assert!(keys.contains(&"description"));
        keys.extend(LoginProtocol::ALL.map(LoginProtocol::as_str));
        for key in keys {
            assert!(message.get_field_by_name(key).is_some(), "{key}");
        }
    }

    #[test]
    fn unknown_enum_value_is_rejected_with_its_field() {
        let message = v1::Resource {
            policy: 99,
            ..Default::default()
        };
        let error = message.to_spec().unwrap_err().to_string();
        assert!(error.starts_with("policy: invalid value `99`"), "{error}");
    }

    #[test]
    fn invalid_interval_gets_the_error_of_validation() {
        for (seconds, nanos) in [(-5, 0), (1, 500_000_000), (i64::MAX, 0)] {
            let health_check = v1::HealthCheck {
                interval: Some(crate::time::Duration { seconds, nanos }),
                ..Default::default()
            };
            let message = v1::Resource {
                target: Some("a:1".into()),
                health_check: Some(health_check),
                ..Default::default()
            };
            let error = Resource::try_from(message.to_spec().unwrap())
                .unwrap_err()
                .to_string();
            assert!(
                error.starts_with("health_check.interval: must be a whole number"),
                "{error}"
            );
        }
    }

    #[test]
    fn errors_name_the_field() {
        let settings = Some(v1::resource::Settings::Postgres(
            v1::LoginSettings::default(),
        ));
        let message = v1::Resource {
            target: Some("a:1".into()),
            settings,
            ..Default::default()
        };
        let error = Resource::try_from(message.to_spec().unwrap())
            .unwrap_err()
            .to_string();
        assert_eq!(
            error,
            "postgres.user: required; postgres.password: required"
        );
    }
}
