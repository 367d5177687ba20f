//! Makes a user's changes to a group's config, and records them in the request's audit entry.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use tonic::Code;
use warren_control::{
    EditMode, EditOutcome, GroupController,
    runtime::{Editor, EditorStep, PortPolicy},
};
use warren_core::{
    config::{GroupDocument, ListenAddress},
    group::{
        signed_config::{Setting, SettingKey, SignedConfig},
        state::Revision,
    },
};
use warren_gateway_config::config::IngressConfig;
use warren_ports::{IngressError, PortRules, bind::parse_listen_address};
use warren_problem::{Problem, REVISION_CONFLICT};
use warren_store::{GroupRecord, OwnedKey, Scope, UserRecord, UserRole};

use super::{
    ScopedApi,
    group_agent_status::{refine_no_agent_error, routing_table},
    owner_warning::warn_if_part_is_owned,
};
use crate::dry_run;

/// Decides on the changes to a config. It is called again if another gateway commits first.
type Changes<'a> = &'a (dyn Fn(&SignedConfig) -> Result<Vec<Setting>, Problem> + Sync);

/// One user's edit of one group.
pub(crate) struct ConfigEditor<'a> {
    api: &'a ScopedApi,
    group: &'a GroupRecord,
    mode: EditMode,
    expected_revision: Option<Revision>,
    requires_ports: bool,
    is_rollback: bool,
}

impl<'a> ConfigEditor<'a> {
    /// Starts an edit that needs quorum, and succeeds once it is installed.
    pub(crate) const fn new(api: &'a ScopedApi, group: &'a GroupRecord) -> Self {
        Self {
            api,
            group,
            mode: EditMode::Direct,
            expected_revision: None,
            requires_ports: false,
            is_rollback: false,
        }
    }

    /// Makes the edit succeed once it is committed.
    pub(crate) const fn deferred(self) -> Self {
        Self {
            mode: EditMode::Deferred,
            ..self
        }
    }

    /// If `is_allowed` and the group cannot install a change now, makes the edit succeed once it is
    /// committed, with a warning.
    pub(crate) fn deferred_if_offline(self, is_allowed: bool) -> Self {
        let handle = self.api.context.control.group(self.group.id);
        if !is_allowed || handle.read(GroupController::check_quorum).is_ok() {
            return self;
        }

        // A group that has never had an agent is not offline, and its resources say that they wait.
        if !routing_table(self.api, self.group).members.is_empty() {
            self.api.warning.get_or_init(|| {
                format!(
                    "group `{}` is offline or has no quorum; the change is saved, and takes effect when the group returns",
                    self.group.label()
                )
            });
        }
        self.deferred()
    }

    /// Makes the edit fail unless the config is at this revision.
    pub(crate) const fn expecting(self, expected_revision: Option<Revision>) -> Self {
        Self {
            expected_revision,
            ..self
        }
    }

    /// See [`PortPolicy::is_rollback`].
    pub(crate) const fn for_rollback(self) -> Self {
        Self {
            is_rollback: true,
            ..self
        }
    }

    /// Makes the edit fail if a resource gets no port.
    pub(crate) const fn requiring_ports(self, requires_ports: bool) -> Self {
        Self {
            requires_ports,
            ..self
        }
    }

    pub(crate) async fn run(self, changes: Changes<'_>) -> Result<EditOutcome, Problem> {
        match Box::pin(self.drive(changes)).await {
            Err(problem) => Err(refine_no_agent_error(self.api, self.group, problem).await),
            outcome => outcome,
        }
    }

    async fn drive(&self, changes: Changes<'_>) -> Result<EditOutcome, Problem> {
        let store = self.api.store.checked_for_group(self.group)?;
        let handle = self.api.context.control.group(self.group.id);
        let mut editor = Editor::new(&handle, self.mode).await;

        loop {
            let base = match editor.next().await? {
                EditorStep::Prepare(base) => base,
                EditorStep::Done(outcome) => return Ok(outcome),
            };

            check_revision(&base, self.expected_revision)?;
            let settings = changes(&base)?;
            self.check_listen_addresses(&base, &settings)?;
            self.api.check_config_quota(&base, &settings).await?;
            self.warn_if_owned(&base, &settings).await?;

            let ports = PortPolicy {
                rules: PortRules::for_scope(&self.api.user.scope),
                is_rollback: self.is_rollback,
                is_required: self.requires_ports,
            };
            let author = self.api.user.label();
            if self.api.is_dry_run {
                editor.check(&base, settings, ports, &author).await?;
                return Err(dry_run::passed());
            }

            editor
                .commit(store, &base, settings, ports, &author)
                .await?;
        }
    }

    async fn warn_if_owned(
        &self,
        base: &SignedConfig,
        settings: &[Setting],
    ) -> Result<(), Problem> {
        let id = self.group.id;
        let mut changed = BTreeSet::new();
        for setting in settings {
            let key = setting.key();
            if base.setting(&key) == *setting {
                continue;
            }

            changed.insert(match key {
                SettingKey::Resource(name) => OwnedKey::resource(id, &name),
                SettingKey::Destinations => OwnedKey::object(id).setting("destinations"),
                SettingKey::Bandwidth => OwnedKey::object(id).setting("bandwidth"),
                SettingKey::Secret(_) | SettingKey::Agent(_) => continue,
            });
        }
        if changed.is_empty() {
            return Ok(());
        }

        warn_if_part_is_owned(self.api, "group", &self.group.label(), id, |key| {
            changed.contains(key)
        })
        .await
    }

    /// Checks the addresses that the change gives to resources. Keeping an address needs no
    /// permission.
    fn check_listen_addresses(
        &self,
        base: &SignedConfig,
        settings: &[Setting],
    ) -> Result<(), Problem> {
        for (name, new) in settings.iter().filter_map(Setting::as_resource) {
            let held = base
                .resource(name)
                .map(|known| known.listen)
                .unwrap_or_default();
            if ![held, ListenAddress { port: 0, ..held }].contains(&new.listen) {
                let context = &self.api.context;
                check_listen_allowed(
                    &context.config.ingress,
                    &self.api.user,
                    context.ingress.local_address(new.listen),
                )?;
            }
        }
        Ok(())
    }
}

/// Returns the group's config, with every change that was committed before the call.
pub(crate) async fn read_config(
    api: &ScopedApi,
    group: &GroupRecord,
) -> Result<Arc<SignedConfig>, Problem> {
    let handle = api.context.control.group(group.id);
    if api.store.checked_for_group(group)?.is_shared() {
        handle.refresh().await?;
    }
    Ok(handle.read(|controller| controller.config().clone()))
}

pub(crate) fn check_revision(
    config: &SignedConfig,
    expected: Option<Revision>,
) -> Result<(), Problem> {
    let actual = config.revision();
    let Some(expected) = expected.filter(|expected| *expected != actual) else {
        return Ok(());
    };
    let message = format!(
        "revision conflict: expected revision {expected}, but the current revision is {actual}; reload the config and try again"
    );
    Err(Problem::new(Code::Aborted, REVISION_CONFLICT, message))
}

/// Returns the settings that turn `base` into `document`. A resource without an address in the
/// document keeps its own.
pub(crate) fn settings_of_document(
    base: &SignedConfig,
    document: &GroupDocument,
    ingress: &IngressConfig,
) -> Vec<Setting> {
    let mut settings: Vec<_> = base
        .resources()
        .filter(|(name, _)| !document.config.resources.contains_key(*name))
        .map(|(name, _)| Setting::Resource(name.clone(), None))
        .collect();

    for (name, resource) in &document.config.resources {
        let listen = match document.listen.get(name) {
            Some(listen) => {
                ListenAddress::from_local(listen.with_default_host(ingress.host), ingress.host)
            }
            None => base.kept_address(name, resource),
        };
        settings.push(Setting::resource(name.clone(), resource.clone(), listen));
    }

    settings.push(Setting::Destinations(document.config.destinations.clone()));
    settings.push(Setting::Bandwidth(document.config.bandwidth));
    settings
}

/// Parses the `listen` field of a request. Returns `None` if it is empty.
pub(crate) fn parse_listen(
    text: &str,
    ingress: &IngressConfig,
) -> Result<Option<ListenAddress>, IngressError> {
    if text.is_empty() {
        return Ok(None);
    }
    let address = match text.parse::<ListenAddress>() {
        Ok(listen) => listen.with_default_host(ingress.host),
        Err(_) => parse_listen_address(text)?,
    };
    Ok(Some(ListenAddress::from_local(address, ingress.host)))
}

/// Limits everyone except global admins to the addresses and ports that the gateway's config
/// allows.
pub(crate) fn check_listen_allowed(
    config: &IngressConfig,
    user: &UserRecord,
    address: SocketAddr,
) -> Result<(), Problem> {
    if user.role == UserRole::Admin && user.scope == Scope::All {
        return Ok(());
    }

    if !config.permits_listen_address(address.ip()) {
        let denied = format!("address {}", address.ip());
        let allowed = config.allowed_addresses.iter().chain([&config.host]);
        return Err(listen_denied_error(&denied, "addresses", allowed));
    }

    if !config.permits_listen_port(address.port()) {
        let denied = format!("port {}", address.port());
        let allowed = config.allowed_ports.iter().chain([&config.ports]);
        return Err(listen_denied_error(&denied, "ports", allowed));
    }

    Ok(())
}

fn listen_denied_error(
    denied: &str,
    kind: &str,
    allowed: impl Iterator<Item = impl ToString>,
) -> Problem {
    let allowed: Vec<_> = allowed.map(|entry| entry.to_string()).collect();
    let message = format!(
        "listen: {denied} is not allowed on this gateway (allowed: {}); only an admin with access to all groups can use other {kind}",
        allowed.join(", ")
    );
    Problem::permission_denied("listen_denied", message)
}
