//! Names of enum values in JSON and in text for users.

use crate::v1;

/// An enum of the admin API.
pub trait ApiEnum: Copy {
    /// The value's name in JSON, such as `at_risk` for `SERVICE_STATE_AT_RISK`.
    fn json_name(self) -> String;

    /// The value's name in tables, such as `At risk`.
    fn label(self) -> String {
        label(&self.json_name())
    }
}

/// Converts a JSON name such as `at_risk` to a label such as `At risk`.
pub fn label(json_name: &str) -> String {
    let mut label = json_name.replace('_', " ");
    if let Some(first) = label.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    label
}

/// Converts the protobuf enum value `value` to its JSON name: lowercase, without the prefix that
/// repeats the enum's `name`.
pub fn json_name(name: &str, value: &str) -> String {
    let words = name.chars().filter(char::is_ascii_uppercase).count();
    value
        .splitn(words + 1, '_')
        .last()
        .unwrap_or(value)
        .to_lowercase()
}

macro_rules! api_enums {
    ($($name:ident),+ $(,)?) => {
        $(impl ApiEnum for v1::$name {
            fn json_name(self) -> String {
                json_name(stringify!($name), self.as_str_name())
            }
        })+
    };
}

api_enums!(
    AdminState,
    AgentStatus,
    Auth,
    BalancingPolicy,
    ChangeAction,
    DeliveryState,
    GatewayState,
    ServiceState,
    HealthStatus,
    LockKind,
    MemberRole,
    ObjectKind,
    ReceiverType,
    ResourceType,
    Severity,
    TokenState,
    UpdateState,
    UsageKind,
    UserRole
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_omit_the_enum_prefix() {
        assert_eq!(v1::ServiceState::AtRisk.json_name(), "at_risk");
        assert_eq!(v1::Auth::None.json_name(), "none");
        assert_eq!(v1::AgentStatus::NoResponse.label(), "No response");
    }
}
