//! The [feature level](crate::config::feature_level) that each command needs.

use super::GroupCommand;
use crate::{config::feature_level::FeatureLevel, group::signed_config::Setting};

impl GroupCommand {
    /// The level that every member must support before this command may enter the log.
    pub fn required_level(&self) -> FeatureLevel {
        match self {
            Self::Level { level } => *level,
            Self::Install { update } => update
                .entries
                .iter()
                .map(|entry| entry.setting.required_level())
                .max()
                .unwrap_or_default(),
            Self::ClaimFolder { .. } => FeatureLevel::FOLDER_CLAIMS,
            Self::Join { .. }
            | Self::Declare { .. }
            | Self::Pause { .. }
            | Self::Leave { .. }
            | Self::Health { .. } => FeatureLevel::OLDEST,
        }
    }
}

impl Setting {
    /// The level that every member must support before this setting may be installed.
    pub fn required_level(&self) -> FeatureLevel {
        match self {
            Self::Resource(_, Some(known)) => known.resource.required_level(),
            Self::Secret(..) => FeatureLevel::LOGINS,
            Self::Agent(_, settings) if settings.tier > 0 => FeatureLevel::TIERS,
            Self::Resource(_, None)
            | Self::Agent(..)
            | Self::Destinations(_)
            | Self::Bandwidth(_) => FeatureLevel::OLDEST,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        config::Resource,
        group::{
            signed_config::{MemberSettings, SignedConfig, testing},
            state::{GroupState, Proposal, RequestId},
        },
        id::AgentId,
    };

    fn command(json: Value) -> Result<GroupCommand, serde_json::Error> {
        serde_json::from_value(json)
    }

    #[test]
    fn each_command_requires_the_level_that_introduced_it() {
        let of = |setting: Setting| {
            let update = testing::update(&SignedConfig::default(), vec![setting]).unwrap();
            GroupCommand::Install { update }.required_level().number()
        };
        let agent = |settings| Setting::Agent(AgentId::from_random(1), settings);
        assert_eq!(
            of(agent(MemberSettings {
                weight: 5,
                ..Default::default()
            })),
            0
        );
        assert_eq!(
            of(agent(MemberSettings {
                tier: 1,
                ..Default::default()
            })),
            1
        );
        assert_eq!(
            command(json!({ "level": { "level": 1 } }))
                .unwrap()
                .required_level()
                .number(),
            1
        );
        let put = |key: &str, value: Value| {
            let mut resource = json!({ "target": "db:1" });
            resource[key] = value;
            of(testing::resource(
                "db".parse().unwrap(),
                serde_json::from_value(resource).unwrap(),
            ))
        };
        assert_eq!(put("policy", "p2c".into()), 0);
        assert_eq!(put("policy", "sticky".into()), 1);
        assert_eq!(put("health_check", json!({ "disabled": true })), 3);
        assert_eq!(put("when_down", "accept".into()), 3);
        assert_eq!(put("proxy_protocol", true.into()), 3);
        assert_eq!(put("callers", "token".into()), 4);
        let login = json!({ "user": "app", "password": { "secret": "db" } });
        assert_eq!(put("postgres", login.clone()), 5);
        assert_eq!(put("mysql", login.clone()), 5);
        assert_eq!(put("sqlserver", login), 8);
        assert_eq!(put("http", json!({})), 6);
        let oauth = json!({ "token_url": "https://l/t", "client_id": "a", "client_secret": { "secret": "b" } });
        assert_eq!(put("http", json!({ "auth": { "oauth": oauth } })), 7);
        let ntlm = json!({ "user": "a", "password": { "secret": "b" } });
        assert_eq!(put("http", json!({ "auth": { "ntlm": ntlm } })), 9);
        let mtls = json!({ "tls": { "mode": "verify" }, "client_certificate": { "secret": "b" } });
        assert_eq!(put("http", mtls), 10);
        assert_eq!(put("health_check", json!({ "path": "/" })), 12);
        assert_eq!(put("compression", json!("zstd")), 15);
        let login = json!({ "user": "app", "password": { "secret": "db" } });
        let aged = json!({ "target": "db:1", "postgres": login, "max_session_age": "1h" });
        assert_eq!(
            of(testing::resource(
                "db".parse().unwrap(),
                serde_json::from_value(aged).unwrap()
            )),
            14
        );
    }

    #[test]
    fn data_from_a_newer_version_is_rejected() {
        let newest = FeatureLevel::NEWEST;
        let next = FeatureLevel::NEWEST.0 + 1;
        let newer = command(json!({ "level": { "level": next } }))
            .unwrap_err()
            .to_string();
        let expected = format!(
            "level {next} requires a newer version of Warren; this version supports up to level {newest}"
        );
        assert!(newer.contains(&expected), "{newer}");
        let unknown = command(json!({ "colour": { "member": "agt-0000000001" } })).unwrap_err();
        assert!(unknown.is_data());
        let leave = json!({ "leave": { "member": "agt-0000000001", "until": 1 } });
        assert!(
            command(leave).unwrap_err().is_data(),
            "a field that is skipped would be lost here alone"
        );

        let mut state = serde_json::to_value(GroupState::default()).unwrap();
        state["zones"] = json!([]);
        assert!(
            serde_json::from_value::<GroupState>(state)
                .unwrap_err()
                .is_data()
        );
    }

    /// A binary at level 0 can read only these fields.
    #[test]
    fn level_0_state_serializes_no_newer_fields() {
        let mut state = GroupState::default();
        let join = json!({ "join": { "member": "agt-0000000001", "name": "a", "peer_address": "a:1", "version": "1" } });
        state
            .apply(&Proposal {
                request: RequestId(1),
                at_ms: 1,
                command: command(join).unwrap(),
            })
            .unwrap();
        testing::install(
            &mut state,
            vec![testing::resource(
                "db".parse().unwrap(),
                Resource::new("db:1".parse().unwrap()),
            )],
        );
        let written = serde_json::to_value(&state).unwrap();
        let keys = |value: &Value| {
            value
                .as_object()
                .unwrap()
                .keys()
                .cloned()
                .collect::<Vec<_>>()
        };
        assert_eq!(
            keys(&written),
            [
                "members",
                "recent_changes",
                "requests",
                "resource_health",
                "signed_config"
            ]
        );
        let member = ["declared_at", "health", "name", "peer_address", "version"];
        assert_eq!(keys(&written["members"]["agt-0000000001"]), member);
        let entry: Value =
            serde_json::from_str(written["signed_config"]["entries"][0].as_str().unwrap()).unwrap();
        assert_eq!(
            keys(&entry["setting"]["resource"][1]["resource"]),
            ["policy", "target", "type"]
        );
    }
}
