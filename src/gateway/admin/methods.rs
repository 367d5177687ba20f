//! The table of API methods: the role and scope that each requires, and which gateways handle it.
//!
//! A method that is missing from this table is always rejected. Which records a user may refer to is checked
//! separately, by the scoped store in [`crate::api`].

use warren_store::{Extent, UserRecord, UserRole};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Verb {
    /// `Service/Method`, as in `proto/admin.proto`.
    pub(super) method: &'static str,
    /// The lowest role that may call the method.
    pub(super) role: UserRole,
    /// The narrowest scope that may call the method.
    extent: Extent,
    /// What the request refers to, if it must be handled by a gateway with a tunnel to that group.
    pub(super) subject: Option<Subject>,
    /// Whether the request is sent to all gateways, each of which has part of the result.
    pub(super) is_wide: bool,
    /// Whether the method can change state.
    pub(super) is_change: bool,
}

/// What a request refers to. Its name is always the first field of the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subject {
    Group,
    Agent,
    /// An agent that must be connected itself. Another agent of its group is not enough.
    AgentItself,
}

pub(super) static VERBS: [Verb; 54] = [
    admin("Customers/Create").not_below(Extent::All),
    viewer("Customers/List"),
    viewer("Customers/Get"),
    admin("Customers/Delete").not_below(Extent::All),
    admin("Groups/Create").not_below(Extent::Customer),
    viewer("Groups/List").wide(),
    viewer("Groups/Get").about(Subject::Group),
    admin("Groups/Delete").not_below(Extent::Customer),
    viewer("Groups/GetStatus").about(Subject::Group),
    viewer("Agents/List").about(Subject::Group).wide(),
    viewer("Agents/Get").about(Subject::AgentItself),
    operator("Agents/SetAdminState").about(Subject::Agent),
    operator("Agents/SetWeight").about(Subject::Agent),
    operator("Agents/SetTier").about(Subject::Agent),
    operator("Agents/GetLog").about(Subject::AgentItself).reading(),
    operator("Agents/Drill").wide(),
    admin("Agents/Approve"),
    admin("Agents/Revoke").about(Subject::Agent),
    operator("Resources/Create").about(Subject::Group),
    viewer("Resources/List").about(Subject::Group),
    viewer("Resources/Get").about(Subject::Group),
    operator("Resources/Update").about(Subject::Group),
    operator("Resources/Delete").about(Subject::Group),
    operator("Resources/Test").about(Subject::Group).reading(),
    admin("Tokens/Create"),
    viewer("Tokens/List"),
    admin("Tokens/Rotate"),
    admin("Tokens/Revoke"),
    viewer("Config/Get").about(Subject::Group),
    operator("Config/Set").about(Subject::Group),
    viewer("Config/GetHistory").about(Subject::Group),
    operator("Config/Rollback").about(Subject::Group),
    viewer("Sessions/List").wide(),
    viewer("Sessions/Get").wide(),
    operator("Sessions/Terminate").wide(),
    admin("Users/Create"),
    viewer("Users/List"),
    viewer("Users/Get"),
    admin("Users/Renew"),
    admin("Users/Delete"),
    viewer("Users/Whoami"),
    viewer("Users/SignOut"),
    operator("Callers/Create"),
    operator("Callers/Update"),
    operator("Callers/Rotate"),
    viewer("Callers/List"),
    viewer("Callers/Get"),
    operator("Callers/Delete"),
    operator("Secrets/Set").about(Subject::Group),
    viewer("Secrets/List").about(Subject::Group),
    operator("Secrets/Delete").about(Subject::Group),
    viewer("Notifications/List").not_below(Extent::All),
    admin("Notifications/Test").not_below(Extent::All),
    viewer("Audit/List"),
];

pub(super) fn find(method: &str) -> Option<&'static Verb> {
    VERBS.iter().find(|verb| verb.method == method)
}

const fn viewer(method: &'static str) -> Verb {
    Verb {
        method,
        role: UserRole::Viewer,
        extent: Extent::Group,
        subject: None,
        is_wide: false,
        is_change: false,
    }
}

const fn operator(method: &'static str) -> Verb {
    Verb { role: UserRole::Operator, is_change: true, ..viewer(method) }
}

const fn admin(method: &'static str) -> Verb {
    Verb { role: UserRole::Admin, is_change: true, ..viewer(method) }
}

impl Verb {
    const fn not_below(self, extent: Extent) -> Self {
        Self { extent, ..self }
    }

    /// Marks a method as read-only even though it needs more than the viewer role.
    const fn reading(self) -> Self {
        Self { is_change: false, ..self }
    }

    const fn about(self, subject: Subject) -> Self {
        Self { subject: Some(subject), ..self }
    }

    const fn wide(self) -> Self {
        Self { is_wide: true, ..self }
    }

    /// Returns the reason why `user` may not call this method, or `None` if the user may.
    pub(super) fn refusal(&self, user: &UserRecord) -> Option<String> {
        let Self { role, extent, .. } = self;
        let (action, name) = (self.action(), user.label());
        if user.role < *role {
            return Some(format!(
                "permission denied: `{action}` requires the {role} role, but user `{name}` has the {} role",
                user.role
            ));
        }
        let required = match extent {
            _ if user.scope.extent() >= *extent => return None,
            Extent::All => "global scope",
            Extent::Customer | Extent::Group => "customer or global scope",
        };
        let scope = user.scope.label().unwrap_or_default();
        Some(format!(
            "permission denied: `{action}` requires {required}, but user `{name}` is limited to `{scope}`"
        ))
    }

    /// Returns the method's name in the audit log, such as `agents.set-weight`.
    pub(super) fn action(&self) -> String {
        let mut action = String::new();
        for letter in self.method.replace('/', ".").chars() {
            if letter.is_ascii_uppercase() && action.ends_with(|last: char| last.is_ascii_lowercase()) {
                action.push('-');
            }
            action.push(letter.to_ascii_lowercase());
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
    fn every_call_of_the_protocol_is_listed() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../proto/admin.proto");
        let (mut service, mut calls) = (String::new(), BTreeSet::new());
        for line in fs::read_to_string(file).unwrap().lines().map(str::trim) {
            if let Some(rest) = line.strip_prefix("service ") {
                service = rest.trim_end_matches([' ', '{']).to_owned();
            } else if let Some((name, _)) = line.strip_prefix("rpc ").and_then(|rest| rest.split_once('(')) {
                calls.insert(format!("{service}/{name}"));
            }
        }
        let listed: BTreeSet<_> = VERBS.iter().map(|verb| verb.method.to_owned()).collect();
        assert_eq!((&listed, listed.len()), (&calls, VERBS.len()));
    }

    #[test]
    fn each_call_has_the_role_and_the_subject_that_it_should() {
        for (method, role, subject, is_wide) in [
            ("Groups/List", UserRole::Viewer, None, true),
            ("Groups/GetStatus", UserRole::Viewer, Some(Subject::Group), false),
            ("Groups/Delete", UserRole::Admin, None, false),
            ("Config/Get", UserRole::Viewer, Some(Subject::Group), false),
            ("Config/Rollback", UserRole::Operator, Some(Subject::Group), false),
            ("Agents/List", UserRole::Viewer, Some(Subject::Group), true),
            ("Agents/SetTier", UserRole::Operator, Some(Subject::Agent), false),
            ("Agents/Revoke", UserRole::Admin, Some(Subject::Agent), false),
            ("Tokens/Create", UserRole::Admin, None, false),
            ("Users/Renew", UserRole::Admin, None, false),
        ] {
            let verb = find(method).unwrap();
            assert_eq!((verb.role, verb.subject, verb.is_wide), (role, subject, is_wide), "{method}");
        }
        assert_eq!(find("Agents/SetAdminState").unwrap().action(), "agents.set-admin-state");
        for method in ["", "Brand/New", "Groups/", "Groups/list"] {
            assert_eq!(find(method), None, "{method}");
        }
    }
}
