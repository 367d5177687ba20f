//! The table of API methods: the role and scope that each requires, and which gateways handle it.
//!
//! A method that is missing from this table is always rejected. Which records a user may refer to
//! is checked separately, by the scoped store in [`crate::api`].

use warren_store::{ScopeLevel, UserRecord, UserRole};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MethodSpec {
    /// `Service/Method`, as in `proto/admin.proto`.
    pub(crate) method: &'static str,
    /// The lowest role that may call the method.
    pub(crate) min_role: UserRole,
    /// The narrowest scope that may call the method.
    min_scope: ScopeLevel,
    /// Set if the request must be handled by a gateway that has a tunnel to the group or agent it
    /// names.
    pub(crate) target: Option<RoutingTarget>,
    /// Whether the request is sent to all gateways, each of which has part of the result.
    pub(crate) fans_out: bool,
    /// Whether it is also sent to the processes that linger after a hot restart, because it
    /// concerns their sessions.
    pub(crate) concerns_sessions: bool,
    /// Whether the method asks all gateways for the sessions that it leaves on an old target.
    pub(crate) counts_sessions: bool,
    /// Whether the method needs every agent of a group, including those at other gateways.
    pub(crate) needs_all_agents: bool,
    /// Whether the method can change state.
    pub(crate) is_mutating: bool,
    /// Whether the method only takes access away, which gives it a reserve beyond the quotas.
    pub(crate) removes_access: bool,
    /// Whether a request can be a dry run. That takes a method which has no effect before its first
    /// commit, and which has made all its checks by then.
    pub(crate) has_dry_run: bool,
    kind: MethodKind,
}

/// The methods to which special rules apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MethodKind {
    Ordinary,
    /// Replaces a credential with a new one.
    Rotation,
    /// Connects to a site, a webhook or a receiver.
    Test,
    /// Suspends access.
    Lock,
    /// Creates or releases a lease.
    Lease,
}

/// The kind of object that a request names, which determines the gateway that handles it. The
/// object's name is always the first field of the request message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RoutingTarget {
    Group,
    Agent,
    /// An agent that must itself be connected to the gateway that handles the request. A tunnel
    /// from another agent of its group is not enough.
    ConnectedAgent,
}

pub(crate) static METHODS: [MethodSpec; 84] = [
    admin_method("Customers/Create")
        .with_dry_run()
        .with_min_scope(ScopeLevel::All),
    viewer_method("Customers/List").with_fanout(),
    viewer_method("Customers/Get").with_fanout(),
    viewer_method("Customers/GetUsage"),
    admin_method("Customers/Update")
        .with_fanout()
        .with_dry_run()
        .with_min_scope(ScopeLevel::All),
    admin_method("Customers/Delete")
        .with_dry_run()
        .with_min_scope(ScopeLevel::All),
    admin_method("Groups/Create")
        .with_dry_run()
        .with_min_scope(ScopeLevel::Customer),
    viewer_method("Groups/List").with_fanout(),
    viewer_method("Groups/Get").routed_by(RoutingTarget::Group),
    // With group scope, a user could probe the external IDs of the customer's other groups.
    operator_method("Groups/Update")
        .with_dry_run()
        .with_min_scope(ScopeLevel::Customer)
        .routed_by(RoutingTarget::Group),
    admin_method("Groups/Delete")
        .with_dry_run()
        .with_min_scope(ScopeLevel::Customer)
        .removing_access(),
    viewer_method("Groups/GetStatus").routed_by(RoutingTarget::Group),
    admin_method("Groups/Recover").routed_by(RoutingTarget::Group),
    operator_method("Groups/Rebalance").with_session_fanout(),
    viewer_method("Agents/List")
        .routed_by(RoutingTarget::Group)
        .with_fanout(),
    viewer_method("Agents/Get").routed_by(RoutingTarget::ConnectedAgent),
    operator_method("Agents/Update").routed_by(RoutingTarget::ConnectedAgent),
    operator_method("Agents/SetAdminState").routed_by(RoutingTarget::Agent),
    operator_method("Agents/SetWeight").routed_by(RoutingTarget::Agent),
    operator_method("Agents/SetTier").routed_by(RoutingTarget::Agent),
    operator_method("Agents/GetLog")
        .routed_by(RoutingTarget::ConnectedAgent)
        .read_only(),
    admin_method("Agents/Approve"),
    admin_method("Agents/ClearClone"),
    admin_method("Agents/Revoke")
        .routed_by(RoutingTarget::Agent)
        .removing_access(),
    operator_method("Resources/Create")
        .with_dry_run()
        .routed_by(RoutingTarget::Group),
    viewer_method("Resources/List")
        .routed_by(RoutingTarget::Group)
        .with_fanout(),
    viewer_method("Resources/Get").routed_by(RoutingTarget::Group),
    operator_method("Resources/Update")
        .with_dry_run()
        .routed_by(RoutingTarget::Group)
        .counting_sessions(),
    operator_method("Resources/Delete")
        .with_dry_run()
        .routed_by(RoutingTarget::Group)
        .removing_access(),
    operator_method("Resources/Test")
        .of_kind(MethodKind::Test)
        .routed_by(RoutingTarget::Group)
        .needing_all_agents()
        .read_only(),
    admin_method("Tokens/Create").with_dry_run(),
    viewer_method("Tokens/List"),
    admin_method("Tokens/Rotate")
        .of_kind(MethodKind::Rotation)
        .removing_access(),
    admin_method("Tokens/Revoke")
        .with_dry_run()
        .removing_access(),
    viewer_method("Config/Get").routed_by(RoutingTarget::Group),
    operator_method("Config/Set")
        .routed_by(RoutingTarget::Group)
        .counting_sessions(),
    operator_method("Config/Validate")
        .routed_by(RoutingTarget::Group)
        .read_only(),
    viewer_method("Config/GetHistory").routed_by(RoutingTarget::Group),
    operator_method("Config/Rollback")
        .routed_by(RoutingTarget::Group)
        .counting_sessions(),
    // Each change in a document also needs the permission of the method that makes it on its own.
    operator_method("Config/Apply")
        .with_min_scope(ScopeLevel::Customer)
        .counting_sessions(),
    viewer_method("Sessions/List").with_session_fanout(),
    viewer_method("Sessions/Get").with_session_fanout(),
    operator_method("Sessions/Terminate")
        .with_session_fanout()
        .removing_access(),
    operator_method("Sessions/BatchTerminate")
        .with_session_fanout()
        .removing_access(),
    viewer_method("Traffic/GetOverview").with_session_fanout(),
    viewer_method("Traffic/GetGroup").with_session_fanout(),
    viewer_method("Traffic/GetTopology").with_fanout(),
    viewer_method("Gateways/List")
        .with_min_scope(ScopeLevel::All)
        .with_fanout(),
    admin_method("Users/Create").with_dry_run(),
    viewer_method("Users/List"),
    viewer_method("Users/Get"),
    admin_method("Users/Renew"),
    admin_method("Users/Delete")
        .with_dry_run()
        .removing_access(),
    viewer_method("Users/Whoami"),
    viewer_method("Users/SignOut"),
    operator_method("Callers/Create").with_dry_run(),
    operator_method("Callers/Update").with_dry_run(),
    operator_method("Callers/Rotate")
        .of_kind(MethodKind::Rotation)
        .removing_access(),
    viewer_method("Callers/List"),
    viewer_method("Callers/Get"),
    operator_method("Callers/Delete")
        .with_dry_run()
        .removing_access(),
    operator_method("Leases/Create").of_kind(MethodKind::Lease),
    operator_method("Leases/Release")
        .of_kind(MethodKind::Lease)
        .removing_access(),
    operator_method("Locks/Create")
        .of_kind(MethodKind::Lock)
        .removing_access(),
    viewer_method("Locks/List"),
    operator_method("Locks/Delete"),
    operator_method("Secrets/Set").routed_by(RoutingTarget::Group),
    viewer_method("Secrets/List").routed_by(RoutingTarget::Group),
    operator_method("Secrets/Delete")
        .routed_by(RoutingTarget::Group)
        .removing_access(),
    viewer_method("Updates/GetStatus").with_min_scope(ScopeLevel::All),
    admin_method("Updates/SetVersion").with_min_scope(ScopeLevel::All),
    viewer_method("Notifications/List").with_min_scope(ScopeLevel::All),
    admin_method("Notifications/Test")
        .of_kind(MethodKind::Test)
        .with_min_scope(ScopeLevel::All),
    admin_method("Webhooks/Create")
        .with_dry_run()
        .with_min_scope(ScopeLevel::Customer),
    // A URL may contain a secret, so even reading takes an admin.
    admin_method("Webhooks/List")
        .with_min_scope(ScopeLevel::Customer)
        .read_only(),
    admin_method("Webhooks/Get")
        .with_min_scope(ScopeLevel::Customer)
        .read_only(),
    admin_method("Webhooks/Update")
        .with_dry_run()
        .with_min_scope(ScopeLevel::Customer),
    admin_method("Webhooks/Delete")
        .with_dry_run()
        .with_min_scope(ScopeLevel::Customer)
        .removing_access(),
    admin_method("Webhooks/Rotate")
        .of_kind(MethodKind::Rotation)
        .with_min_scope(ScopeLevel::Customer),
    admin_method("Webhooks/Test")
        .of_kind(MethodKind::Test)
        .with_min_scope(ScopeLevel::Customer),
    admin_method("Webhooks/ListDeliveries")
        .with_min_scope(ScopeLevel::Customer)
        .read_only(),
    admin_method("Webhooks/RetryDelivery").with_min_scope(ScopeLevel::Customer),
    viewer_method("LifecycleEvents/List"),
    viewer_method("Audit/List"),
];

pub(crate) fn find_spec(method: &str) -> Option<&'static MethodSpec> {
    METHODS.iter().find(|spec| spec.method == method)
}

const fn viewer_method(method: &'static str) -> MethodSpec {
    MethodSpec {
        method,
        min_role: UserRole::Viewer,
        min_scope: ScopeLevel::Group,
        target: None,
        fans_out: false,
        concerns_sessions: false,
        counts_sessions: false,
        needs_all_agents: false,
        is_mutating: false,
        removes_access: false,
        has_dry_run: false,
        kind: MethodKind::Ordinary,
    }
}

const fn operator_method(method: &'static str) -> MethodSpec {
    MethodSpec {
        min_role: UserRole::Operator,
        is_mutating: true,
        ..viewer_method(method)
    }
}

const fn admin_method(method: &'static str) -> MethodSpec {
    MethodSpec {
        min_role: UserRole::Admin,
        is_mutating: true,
        ..viewer_method(method)
    }
}

impl MethodSpec {
    const fn of_kind(self, kind: MethodKind) -> Self {
        Self { kind, ..self }
    }

    const fn with_min_scope(self, min_scope: ScopeLevel) -> Self {
        Self { min_scope, ..self }
    }

    /// Marks a method as read-only even though it needs more than the viewer role.
    const fn read_only(self) -> Self {
        Self {
            is_mutating: false,
            ..self
        }
    }

    const fn routed_by(self, target: RoutingTarget) -> Self {
        Self {
            target: Some(target),
            ..self
        }
    }

    const fn with_session_fanout(self) -> Self {
        Self {
            concerns_sessions: true,
            ..self.with_fanout()
        }
    }

    const fn counting_sessions(self) -> Self {
        Self {
            counts_sessions: true,
            ..self
        }
    }

    const fn needing_all_agents(self) -> Self {
        Self {
            needs_all_agents: true,
            ..self
        }
    }

    const fn removing_access(self) -> Self {
        Self {
            removes_access: true,
            ..self
        }
    }

    pub(crate) const fn with_reserve_if(self, has_reserve: bool) -> Self {
        Self {
            removes_access: self.removes_access && has_reserve,
            ..self
        }
    }

    const fn with_dry_run(self) -> Self {
        Self {
            has_dry_run: true,
            ..self
        }
    }

    const fn with_fanout(self) -> Self {
        Self {
            fans_out: true,
            ..self
        }
    }

    /// Returns the reason why `user` may not call this method, or `None` if the user may.
    pub(crate) fn denial_reason(&self, user: &UserRecord) -> Option<String> {
        let Self {
            min_role,
            min_scope,
            ..
        } = self;
        let action = self.audit_action();
        let name = user.label();

        if user.role < *min_role {
            return Some(format!(
                "permission denied: `{action}` requires the {min_role} role, but user `{name}` has the {} role",
                user.role
            ));
        }

        if user.scope.level() >= *min_scope {
            return None;
        }

        let required = match min_scope {
            ScopeLevel::All => "global scope",
            ScopeLevel::Customer | ScopeLevel::Group => "customer or global scope",
        };
        let scope = user.scope.label().unwrap_or_default();
        Some(format!(
            "permission denied: `{action}` requires {required}, but user `{name}` is limited to `{scope}`"
        ))
    }

    /// Whether the method only reads or removes access. A rotation also issues a credential, and a
    /// test connects to the site.
    pub(crate) fn is_allowed_while_locked(&self) -> bool {
        let gives_access = matches!(self.kind, MethodKind::Rotation | MethodKind::Test);
        (!self.is_mutating || self.removes_access) && !gives_access
    }

    /// Whether the method only removes what exists. Unlike a rotation or a lock, that cannot be
    /// repeated without end.
    pub(crate) fn only_removes(&self) -> bool {
        self.removes_access && !matches!(self.kind, MethodKind::Rotation | MethodKind::Lock)
    }

    /// Whether the method's effect is not a change to the store, and so has no transaction.
    pub(crate) fn acts_outside_store(&self) -> bool {
        self.concerns_sessions || self.kind == MethodKind::Test
    }

    pub(crate) fn concerns_leases(&self) -> bool {
        self.kind == MethodKind::Lease
    }

    /// Returns the method's name in the audit log, such as `agents.set-weight`.
    pub(crate) fn audit_action(&self) -> String {
        let mut action = String::new();
        for c in self.method.replace('/', ".").chars() {
            if c.is_ascii_uppercase() && action.ends_with(|last: char| last.is_ascii_lowercase()) {
                action.push('-');
            }
            action.push(c.to_ascii_lowercase());
        }
        action
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use super::*;

    /// A method that is missing from the table would always be rejected.
    #[test]
    fn table_lists_every_proto_method() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../proto/admin.proto");
        let mut service = String::new();
        let mut declared = BTreeSet::new();
        for line in fs::read_to_string(file).unwrap().lines().map(str::trim) {
            if let Some(rest) = line.strip_prefix("service ") {
                service = rest.trim_end_matches([' ', '{']).to_owned();
            } else if let Some((name, _)) = line
                .strip_prefix("rpc ")
                .and_then(|rest| rest.split_once('('))
            {
                declared.insert(format!("{service}/{name}"));
            }
        }
        let listed: BTreeSet<_> = METHODS.iter().map(|spec| spec.method.to_owned()).collect();
        assert_eq!((&listed, listed.len()), (&declared, METHODS.len()));
    }

    #[test]
    fn methods_have_expected_role_and_routing() {
        for (method, role, target, fans_out) in [
            ("Customers/Update", UserRole::Admin, None, true),
            ("Groups/List", UserRole::Viewer, None, true),
            (
                "Groups/GetStatus",
                UserRole::Viewer,
                Some(RoutingTarget::Group),
                false,
            ),
            ("Groups/Delete", UserRole::Admin, None, false),
            (
                "Config/Get",
                UserRole::Viewer,
                Some(RoutingTarget::Group),
                false,
            ),
            (
                "Config/Rollback",
                UserRole::Operator,
                Some(RoutingTarget::Group),
                false,
            ),
            (
                "Agents/List",
                UserRole::Viewer,
                Some(RoutingTarget::Group),
                true,
            ),
            (
                "Agents/SetTier",
                UserRole::Operator,
                Some(RoutingTarget::Agent),
                false,
            ),
            (
                "Agents/Revoke",
                UserRole::Admin,
                Some(RoutingTarget::Agent),
                false,
            ),
            ("Tokens/Create", UserRole::Admin, None, false),
            ("Users/Renew", UserRole::Admin, None, false),
        ] {
            let spec = find_spec(method).unwrap();
            assert_eq!(
                (spec.min_role, spec.target, spec.fans_out),
                (role, target, fans_out),
                "{method}"
            );
        }
        assert_eq!(
            find_spec("Agents/SetAdminState").unwrap().audit_action(),
            "agents.set-admin-state"
        );
        for method in ["", "Brand/New", "Groups/", "Groups/list"] {
            assert_eq!(find_spec(method), None, "{method}");
        }
    }
}
