//! Conditions: the reasons why an agent, group, resource or gateway cannot serve or is degraded.
//!
//! Status commands, `/readyz`, `doctor`, metrics and alerts all render this one list. Each kind has
//! a row in `docs/reference/conditions.md`, which a test generates from the table below.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use crate::message_formatting::truncate;

/// Maximum length of a condition's detail, in bytes. Longer details are truncated.
pub const MAX_CONDITION_DETAIL_LEN: usize = 500;

/// The effect of a state or a condition on callers. Everything that shows one uses this as it is.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case", const_into_str)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Nothing needs to be repaired.
    #[default]
    Info,
    /// One more failure could affect callers, or changes are blocked.
    Warning,
    /// Callers fail now, or will at a known time.
    Critical,
}

/// The type of thing that a condition describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum ConditionScope {
    Agent,
    Group,
    Resource,
    Gateway,
}

macro_rules! condition_kinds {
    (@stops) => { false };
    (@stops Stops) => { true };
    (@command) => { None };
    (@command $command:literal) => { Some($command) };
    ($($scope:ident {
        $($name:ident: $severity:ident $(+ $stops:ident)? $code:literal,
            $summary:literal, $advice:literal $(, $command:literal)?;)+
    })+) => {
        /// A reason why something cannot serve or is degraded. Within a scope, causes come before
        /// their symptoms.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum ConditionKind {
            $($(#[doc = $summary] $name,)+)+
        }

        impl ConditionKind {
            pub const ALL: &'static [Self] = &[$($(Self::$name,)+)+];

            /// The stable code for API clients, metric labels and alerts.
            pub const fn code(self) -> &'static str {
                match self {
                    $($(Self::$name => $code,)+)+
                }
            }

            pub const fn scope(self) -> ConditionScope {
                match self {
                    $($(Self::$name)|+ => ConditionScope::$scope,)+
                }
            }

            pub const fn severity(self) -> Severity {
                match self {
                    $($(Self::$name => Severity::$severity,)+)+
                }
            }

            /// Whether the subject serves no sessions. An agent or gateway is then not ready, which
            /// need not affect callers.
            pub const fn stops_service(self) -> bool {
                match self {
                    $($(Self::$name => condition_kinds!(@stops $($stops)?),)+)+
                }
            }

            /// What is wrong, as a phrase that can follow the subject's name and a colon.
            pub const fn summary(self) -> &'static str {
                match self {
                    $($(Self::$name => $summary,)+)+
                }
            }

            /// What to do about it. The text names no CLI command, so the API and the console can
            /// show it.
            pub const fn advice(self) -> &'static str {
                match self {
                    $($(Self::$name => $advice,)+)+
                }
            }

            /// The command that repairs or diagnoses the condition, if there is one. It may contain
            /// the placeholders `{group}`, `{agent}` (an ID) and `{resource}`.
            pub const fn command(self) -> Option<&'static str> {
                match self {
                    $($(Self::$name => condition_kinds!(@command $($command)?),)+)+
                }
            }
        }
    };
}

// Each row: variant, severity, whether it stops service, code, summary, advice and an optional command.
condition_kinds! {
    Agent {
        Revoked: Info + Stops "revoked", "revoked",
            "to use this host again, empty the agent's data directory and enroll it with a new token";
        AwaitingApproval: Info + Stops "awaiting_approval", "awaiting approval",
            "check that the agent is yours, then approve it", "warren agents approve {agent}";
        NotEnrolled: Warning + Stops "not_enrolled", "not enrolled yet",
            "check the gateway URL, the CA certificate and the registration token", "warren doctor";
        Replaced: Warning + Stops "replaced", "offline, and replaced by a newer agent with the same name",
            "if its data directory is gone for good, revoke the old agent by its ID",
            "warren agents revoke {agent}";
        BeingReplaced: Info + Stops "being_replaced", "offline, and being replaced by a newer ephemeral agent",
            "wait for the gateway to remove the old agent, which takes up to a minute";
        CertificateExpired: Warning + Stops "certificate_expired", "certificate expired",
            "check that the agent is running and its clock is correct; after the renewal grace period, approve \
             the agent or give it a new registration token",
            "warren agents approve {agent}";
        ProxyRejected: Warning + Stops "proxy_rejected", "the proxy rejected the connection to the gateway",
            "check the proxy's credentials and allow the gateway's address in the proxy", "warren doctor";
        IdentityInUse: Warning + Stops "identity_in_use", "another process is connected with this agent's identity",
            "stop one of the two; if this one is a copy, empty its data directory and enroll it with a new token";
        VersionMismatch: Warning + Stops "version_mismatch", "no protocol version in common with the gateway",
            "upgrade the agent or the gateway, whichever is older";
        ShuttingDown: Info + Stops "shutting_down", "shutting down", "wait for the agent to restart";
        NoTunnel: Warning + Stops "no_tunnel", "no tunnel",
            "check that the agent is running and can connect to the gateway", "warren doctor";
        RelayApprovalRequired: Warning + Stops "relay_approval_required",
            "cannot reach its group directly, and needs approval to join through the gateway's relay",
            "check that the agent is yours, then approve it; or let it reach the other agents' peer port",
            "warren agents approve {agent}";
        ReplacementApprovalRequired: Warning + Stops "replacement_approval_required",
            "needs approval to replace the group's revoked agents",
            "check that the agent is yours, then approve it; it receives the group's config and sessions",
            "warren agents approve {agent}";
        NotJoined: Warning + Stops "not_joined", "has not joined its group yet",
            "check that the group's other agents are running and have quorum", "warren groups status {group}";
        CatchingUp: Info + Stops "catching_up", "catching up with its group after a restart",
            "wait before you restart another agent; this takes at most 45 seconds";
        Paused: Info "paused", "paused by the site",
            "ask the site's admin to resume the agent, which is possible only on its host";
        OutOfService: Info "out_of_service", "taken out of service by an operator",
            "enable the agent to return it to service", "warren agents enable {agent}";
        Cloned: Warning "cloned", "identity is in use on more than one host",
            "stop the copy and empty its data directory, then clear the flag; if the copy is not yours, treat \
             the agent's key as stolen",
            "warren agents clear-clone {agent}";
        Restored: Info "restored", "data directory went back in time",
            "expected after a restore, or a restart on a full disk; otherwise, find out who changed it";
        OutOfDescriptors: Warning "out_of_descriptors", "out of file descriptors, so it refuses new sessions",
            "raise the hard limit for open files, such as LimitNOFILE in a systemd unit";
        DiskUnwritable: Warning "disk_unwritable", "cannot write to its data directory",
            "free disk space or make the data directory writable";
        AuditLogIncomplete: Warning "audit_log_incomplete", "cannot write every entry to the site's audit log",
            "free disk space, slow down the source that is named, or raise `audit_log.max_size`; a `gap` entry says what is missing";
        LoginsSuspended: Warning "logins_suspended", "is holding back a credential that has failed",
            "wait for the next attempt, or correct the credential; after repairing a server, test its resource; after repairing the proxy, run the doctor on the agent's host";
        ConfigFileRejected: Warning "config_file_rejected", "its config file is invalid, so the previous settings apply",
            "correct the file, as the agent's log explains, and reload the agent", "warren doctor";
        RaftStopped: Warning "raft_stopped", "Raft has stopped",
            "fix the reported error; the agent restarts Raft and keeps serving sessions meanwhile";
        Resynchronizing: Warning "resynchronizing", "resynchronizing with its group",
            "wait for the agent to catch up; if it does not, check that the group has quorum";
        ReportRejected: Warning "report_rejected", "the gateway has rejected this agent's status report",
            "raise the customer's quota if one is named; otherwise upgrade the agent, or check whether it was modified";
        DnsFailing: Warning "dns_failing", "DNS lookups fail, so their last good answers are used",
            "repair the site's name servers; the answers are lost after a day, or in a restart other than a hot restart";
        ClockSkew: Warning "clock_skew", "clock differs from the gateway's",
            "synchronize the clocks of the agent and the gateway with NTP";
        CertificateExpiring: Warning "certificate_expiring", "certificate renewal is overdue",
            "check the agent's log for renewal errors";
        PeersUnreachable: Warning "peers_unreachable", "cut off from its peers",
            "check the network between the agents, and their connections to the gateway", "warren doctor";
        TargetsUnreachable: Warning "targets_unreachable", "cannot serve resources that other agents can",
            "compare this agent's network, egress policy and secrets with those of the others",
            "warren doctor";
        Ejected: Warning "ejected", "ejected from load balancing",
            "check how the target, and any firewall before it, treats this agent's address; the agent returns by \
             itself once a trial session succeeds",
            "warren sessions list --group {group} --failed";
        Slow: Warning "slow", "much slower than other agents",
            "check this agent's host and its networks; if it is farther from the target by design, put it in a \
             standby tier",
            "warren doctor";
        QuickStartConflict: Warning "quick_start_conflict", "its quick-start resource is not published",
            "give the agent another name or the same target; if the other agent is gone for good, revoke it",
            "warren resources list --group {group}";
        HostExhausted: Warning "host_exhausted", "host is overloaded",
            "free disk space, raise the memory or open file limit, or add an agent, as the message indicates";
        ConfigBehind: Warning "config_behind", "config is out of date",
            "check the agent's disk and its connection to the group's leader";
        PeerPortUnavailable: Warning "peer_port_unavailable",
            "cannot listen on its peer port, so peers reach it only through the gateway's relay",
            "free the port or choose another peer address, then restart the agent";
        UpdateFailed: Warning "update_failed", "refused an update, rolled it back, or cannot complete it",
            "fix the reported cause, then set the version again", "warren updates status";
        VersionTooOld: Warning "version_too_old", "version is at or past the end of its support",
            "update the agent; a gateway that is more than 12 months newer may not accept it";
        Outdated: Info "outdated", "a newer version is available",
            "set the group's version; update containers, packages and Windows agents at the site",
            "warren updates status";
        PeerRelayed: Info "peer_relayed", "peer traffic is relayed through the gateway",
            "to keep quorum during a gateway outage, open the peer port between the agents";
        ViaPeerGateway: Info "via_peer_gateway", "connected only to another gateway, which forwards its sessions",
            "this is normal behind a load balancer; a tunnel to every gateway avoids the extra hop, but does not scale to many agents";
    }
    Group {
        NoAgents: Info + Stops "no_agents", "no agent has joined the group",
            "create a registration token and start an agent with it", "warren tokens create --group {group}";
        AllAgentsDrained: Info + Stops "all_agents_drained", "every agent is drained or disabled",
            "enable at least one agent", "warren agents list --group {group}";
        LogHoldersOffline: Critical + Stops "log_holders_offline",
            "new agents cannot join, because every agent that has the group's config is offline",
            "start one of the offline agents; if they are gone for good, revoke each of them, and the gateway \
             restores the config on the new agents", "warren agents revoke ID";
        NoAgentsServing: Critical + Stops "no_agents_serving", "no agent is serving sessions",
            "ask the site to start its agents, and to check their connection to the gateway",
            "warren agents list --group {group}";
        GroupLocked: Info "group_locked", "locked by an operator: all sessions are refused",
            "unlock the group or its customer when access should resume", "warren lock list";
        ConfigRolledBack: Warning "config_rolled_back", "config went back in time",
            "wait for the gateway to restore the newest config; if the gateway's store is unavailable, repair it first";
        ConfigUnconfirmed: Warning "config_unconfirmed", "has not reported since the store was restored",
            "start its agents; until then, its config cannot change; accept the restore only if the store lacks nothing, \
             or if the site is gone for good",
            "warren gateway --accept-restore";
        ConfigConflict: Warning "config_conflict", "a restore led to conflicting changes, and what they affect is closed",
            "save each setting that is named with the value that you want, or delete it; the audit log has the other value",
            "warren audit list --group {group} --action config.conflict";
        NoQuorum: Warning "no_quorum", "no quorum: sessions continue, but config changes are rejected",
            "start the missing agents; a group of two recovers by itself within 20 seconds; if most agents of \
             a larger group are gone for good, recover the group",
            "warren groups recover {group}";
        FewerAgentsThanExpected: Warning "fewer_agents_than_expected", "fewer agents are online than expected",
            "start or install the missing agents, or lower the group's expected number of agents",
            "warren agents list --group {group}";
        ConfigPending: Info "config_pending", "committed config changes have not reached the group yet",
            "start the group's agents; if they are running, check their disks and the latency between them, and use the `wan` Raft profile on a slow link";
    }
    Resource {
        ResourceLocked: Info "resource_locked", "locked by an operator: all sessions are refused",
            "unlock the resource when access should resume", "warren unlock resource {group}/{resource}";
        PortUnavailable: Critical + Stops "port_unavailable", "port is not listening",
            "stop the process that holds the port, or move the resource to another port; the gateway keeps \
             retrying";
        NoSelectedAgent: Critical + Stops "no_selected_agent", "none of the selected agents is serving",
            "start or enable a selected agent, or change the resource's agent selection",
            "warren agents list --group {group}";
        EgressDenied: Critical + Stops "egress_denied", "target is denied by an egress policy",
            "allow the target in the group's destination rules and in each agent's egress policy";
        SecretUnavailable: Critical + Stops "secret_unavailable", "secret is missing or unreadable",
            "set the secret for the group, or repair its source on each agent",
            "warren secrets list --group {group}";
        SecretNotAllowed: Critical + Stops "secret_not_allowed", "the secret's policy does not allow this use",
            "set the secret again with a policy that allows this target, or correct the resource",
            "warren secrets list --group {group}";
        LoginFailed: Critical + Stops "login_failed", "login or TLS handshake with the target failed",
            "check the account, its password and the resource's TLS settings",
            "warren resources test {resource} --group {group}";
        ServiceMissing: Critical + Stops "service_missing", "folder or command is unavailable",
            "declare it in each agent's config file, and check that its path exists";
        WrongFolder: Critical + Stops "wrong_folder", "folder is not mounted, or was replaced",
            "mount the share; if it was replaced on purpose, accept the new directory on each agent's host",
            "warren agent accept-folder FOLDER";
        FoldersDiffer: Warning "folders_differ", "some agents do not serve the folder, because they have another directory",
            "mount the same share on the agents that are named, or select only the agents that have it",
            "warren resources test {resource} --group {group}";
        TargetNotWritable: Critical + Stops "target_not_writable", "database does not accept writes",
            "promote a standby, turn off the server's read-only mode, or add the primary to the resource's targets",
            "warren resources test {resource} --group {group}";
        HealthCheckFailed: Critical + Stops "health_check_failed", "target accepts connections, but fails its health check",
            "check the application's log, and the resource's health check settings",
            "warren resources test {resource} --group {group}";
        TargetDown: Critical + Stops "target_down", "target is unreachable",
            "start the target, or check the spelling of its address, and any firewall between it and the agents",
            "warren resources test {resource} --group {group}";
        SessionsFailing: Critical "sessions_failing", "sessions fail",
            "check the target's log, the application behind it if it is a proxy, and any firewall before it",
            "warren sessions list --all --group {group} --resource {resource}";
        SomeTargetsDown: Warning "some_targets_down", "a target is down, and sessions use the others",
            "repair the target, or remove it from the resource",
            "warren resources test {resource} --group {group}";
    }
    Gateway {
        NotAccepting: Info + Stops "not_accepting", "not accepting connections",
            "wait for the gateway to finish starting or restarting";
        StoreIsolated: Warning + Stops "store_isolated", "is draining because it has lost the store",
            "restore its connection to the database, and it serves again; the load balancer should send callers \
             to the other gateways meanwhile";
        ClockIsolated: Warning + Stops "clock_isolated", "is draining because its clock is wrong",
            "synchronize its clock with NTP, and it serves again; the load balancer should send callers to the \
             other gateways meanwhile";
        Isolated: Warning + Stops "isolated", "has no route to any agent",
            "repair the network between this gateway and the other gateways, and check their `internal_url`; the \
             load balancer should send callers to them meanwhile";
        PeerGatewayOffline: Warning "peer_gateway_offline", "another gateway has stopped without shutting down",
            "restart that gateway, or start a new one in its place", "warren gateways list";
        PeerGatewayUnreachable: Warning "peer_gateway_unreachable", "cannot reach another gateway that is running",
            "repair the network between the gateways, and check their `internal_url`", "warren gateways list";
        StoreUnreachable: Critical "store_unreachable", "store is unreachable",
            "restore the connection to the database; sessions continue, but admin changes, enrollment and new \
             leases fail, and dedicated ports close after several minutes";
        StoreStalled: Critical "store_stalled", "store does not complete commits",
            "check the database's synchronous standbys and its disk; sessions continue, but admin changes, \
             enrollment and new leases fail";
        StoreReadOnly: Critical "store_read_only", "store is read-only",
            "free disk space or make the database writable; sessions continue, but admin changes, \
             enrollment and new leases fail";
        LeasesFailing: Critical "leases_failing", "nearly all requests for a lease fail",
            "fix the reported cause; if the dedicated ports are used up, widen `ingress.dedicated_ports`";
        EventsDelayed: Critical "events_delayed", "events are not recorded, so no webhook or notification is sent",
            "look for the error in the gateway's log, and for locks and slow statements in the database";
        StoreRolledBack: Warning "store_rolled_back", "store had lost or missed recent changes",
            "if it was restored from a backup, repeat the admin changes that were made after the backup";
        RestoreUnconfirmed: Warning "restore_unconfirmed", "store was restored or copied, and something waits for that to be confirmed",
            "start the agents of the groups that are named; if the store lacks nothing, or those sites are gone for \
             good, accept the restore, after which a port that it has lost can go to another customer",
            "warren gateway --accept-restore";
        PortsFromReserve: Info "ports_from_reserve", "store was restored or copied, so new ports come from a reserve",
            "wait; if the store lacks nothing, you can accept the restore instead",
            "warren gateway --accept-restore";
        ApplyFailed: Warning "apply_failed", "cannot apply its declarative setup file",
            "correct the errors that the gateway's log lists; the gateway keeps serving and retrying";
        CaUnpublished: Warning "ca_unpublished", "cannot publish its CA certificate in the ConfigMap",
            "create the ConfigMap, and give the gateway's ServiceAccount `get` and `patch` permission on it";
        PublicCertificateInvalid: Warning "public_certificate_invalid",
            "callers cannot verify its public certificate",
            "install a certificate that is valid now and covers the names that are shown";
        AcmeFailed: Warning "acme_failed", "cannot get or renew its public certificate",
            "fix the reported cause; the gateway must reach the CA, and the CA must reach it on port 443; a failed \
             order is retried within an hour";
        CaExpiring: Warning "ca_expiring", "the CA certificate expires soon",
            "rotate the CA now, because the new certificate needs time to reach every agent and user";
        GatewayCertificateExpiring: Critical "gateway_certificate_expiring", "a certificate is about to expire",
            "replace or renew the public certificate, or rotate the CA; for the gateway certificate, check the \
             gateway's log for renewal errors";
        TokensExpiring: Warning "tokens_expiring", "tokens that are in use expire soon",
            "rotate each token, and give the new one to whatever uses it";
        RolloutStopped: Warning "rollout_stopped", "has stopped updating agents to a version",
            "find out why the update failed, then set that version again or another one",
            "warren updates status";
        GatewayOutOfDescriptors: Critical "gateway_out_of_descriptors", "out of file descriptors, so it refuses new sessions",
            "raise the hard limit for open files, such as LimitNOFILE in a systemd unit";
        GatewayDiskUnwritable: Warning "gateway_disk_unwritable", "cannot write to its data directory",
            "free disk space or make the data directory writable";
        GatewayClockSkew: Warning "gateway_clock_skew", "clock differs from the store's",
            "synchronize the clocks of the gateway and the database server with NTP";
    }
}

impl ConditionKind {
    /// Returns the kind with this code, or `None` for a code that only a newer version knows.
    pub fn from_code(code: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.code() == code)
    }

    /// Returns whether this says that an agent cannot connect to a gateway.
    pub const fn is_connection_failure(self) -> bool {
        matches!(
            self,
            Self::NotEnrolled | Self::NoTunnel | Self::ProxyRejected
        )
    }

    /// Returns whether this condition causes `other`, whose advice would then mislead.
    fn causes(self, other: Self) -> bool {
        match self {
            Self::Revoked => other != Self::Revoked,
            Self::AwaitingApproval => matches!(other, Self::NotEnrolled | Self::NoTunnel),
            Self::NotEnrolled
            | Self::CertificateExpired
            | Self::ProxyRejected
            | Self::VersionMismatch => other == Self::NoTunnel,
            Self::IdentityInUse | Self::ShuttingDown => {
                matches!(other, Self::NoTunnel | Self::NoQuorum)
            }
            Self::RelayApprovalRequired | Self::ReplacementApprovalRequired => {
                other == Self::NotJoined
            }
            Self::RaftStopped | Self::Resynchronizing => other == Self::NoQuorum,
            _ => false,
        }
    }

    /// Returns the advice and the command for one subject. `subject` is an agent's ID or a
    /// resource's name.
    pub fn advice_with_command(self, group: &str, subject: &str) -> String {
        let Some(command) = self.command() else {
            return self.advice().to_owned();
        };
        let command = command
            .replace("{group}", group)
            .replace("{agent}", subject)
            .replace("{resource}", subject);
        let place = if command == "warren doctor" {
            " on the agent's host"
        } else {
            ""
        };
        format!("{} (run `{command}`{place})", self.advice())
    }
}

/// A condition that currently applies to one agent, group, resource or gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    pub kind: ConditionKind,
    /// The specifics, such as an error message, on one line. May be empty.
    pub detail: String,
}

impl Condition {
    /// Creates a condition. `detail` may come from an agent, so it is truncated to
    /// [`MAX_CONDITION_DETAIL_LEN`] and its control characters are replaced.
    pub fn new(kind: ConditionKind, detail: &str) -> Self {
        Self {
            kind,
            detail: truncate(detail, MAX_CONDITION_DETAIL_LEN).replace(char::is_control, " "),
        }
    }
}

/// The summary and the detail, without the advice.
impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.summary())?;
        if self.detail.is_empty() {
            Ok(())
        } else {
            write!(f, ": {}", self.detail)
        }
    }
}

/// The conditions of one subject, with at most one of each kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConditionSet(BTreeMap<ConditionKind, Condition>);

impl ConditionSet {
    /// Adds a condition or replaces its detail. Returns whether the set changed.
    pub fn raise(&mut self, kind: ConditionKind, detail: &str) -> bool {
        let condition = Condition::new(kind, detail);
        self.0.insert(kind, condition.clone()) != Some(condition)
    }

    /// Removes a condition. Returns whether the set changed.
    pub fn clear(&mut self, kind: ConditionKind) -> bool {
        self.0.remove(&kind).is_some()
    }

    /// Raises the condition if there is a `detail`, and clears it otherwise. Returns whether the
    /// set changed.
    pub fn set(&mut self, kind: ConditionKind, detail: Option<&str>) -> bool {
        match detail {
            Some(detail) => self.raise(kind, detail),
            None => self.clear(kind),
        }
    }

    pub fn get(&self, kind: ConditionKind) -> Option<&Condition> {
        self.0.get(&kind)
    }

    pub fn contains(&self, kind: ConditionKind) -> bool {
        self.0.contains_key(&kind)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the conditions, causes before symptoms.
    pub fn iter(&self) -> impl Iterator<Item = &Condition> + Clone {
        self.0.values()
    }

    /// Returns the conditions that no other one in the set causes. Readiness stays the same.
    #[must_use]
    pub fn without_symptoms(&self) -> Self {
        self.iter()
            .filter(|condition| !self.0.keys().any(|cause| cause.causes(condition.kind)))
            .cloned()
            .collect()
    }

    /// Returns the likeliest cause: the first condition that stops service, or else the first one of
    /// the worst severity.
    pub fn worst(&self) -> Option<&Condition> {
        let severity = self.severity()?;
        let stopping = self.iter().find(|one| one.kind.stops_service());
        stopping.or_else(|| self.iter().find(|one| one.kind.severity() == severity))
    }

    /// Returns whether the subject can serve sessions, as far as its conditions say.
    pub fn is_ready(&self) -> bool {
        !self.0.keys().any(|kind| kind.stops_service())
    }

    /// Returns the worst severity, or `None` if the set is empty.
    pub fn severity(&self) -> Option<Severity> {
        self.0.keys().map(|kind| kind.severity()).max()
    }
}

/// The text that `/readyz` serves, which `doctor` reads back.
impl ConditionSet {
    /// Returns `ready` unless a condition stops service, then each condition with its code and
    /// advice, worst first.
    pub fn to_readiness_text(&self) -> String {
        let mut conditions: Vec<_> = self.iter().collect();
        conditions.sort_by_key(|condition| {
            std::cmp::Reverse((condition.kind.stops_service(), condition.kind.severity()))
        });

        let mut text = String::new();
        if self.is_ready() {
            text.push_str("ready\n");
        }

        for condition in conditions {
            let kind = condition.kind;
            let prefix = if kind.stops_service() {
                "not ready"
            } else {
                kind.severity().into_str()
            };
            text.push_str(&format!(
                "{prefix}: {condition} [{}]\n  fix: {}\n",
                kind.code(),
                kind.advice()
            ));
        }
        text
    }

    /// Reads the output of [`Self::to_readiness_text`]. Other lines and unknown codes are skipped.
    pub fn from_readiness_text(text: &str) -> Self {
        text.lines()
            .filter_map(Self::parse_readiness_line)
            .collect()
    }

    /// Parses a line of the form `PREFIX: SUMMARY: DETAIL [CODE]`, whose detail is optional.
    fn parse_readiness_line(line: &str) -> Option<Condition> {
        let (_, rest) = line.split_once(": ")?;
        let (message, code) = rest.strip_suffix(']')?.rsplit_once(" [")?;

        let kind = ConditionKind::from_code(code)?;
        let detail = message
            .strip_prefix(kind.summary())
            .and_then(|rest| rest.strip_prefix(": "));
        Some(Condition::new(kind, detail.unwrap_or_default()))
    }
}

impl Extend<Condition> for ConditionSet {
    fn extend<I: IntoIterator<Item = Condition>>(&mut self, conditions: I) {
        self.0.extend(
            conditions
                .into_iter()
                .map(|condition| (condition.kind, condition)),
        );
    }
}

impl FromIterator<Condition> for ConditionSet {
    fn from_iter<I: IntoIterator<Item = Condition>>(conditions: I) -> Self {
        Self(
            conditions
                .into_iter()
                .map(|condition| (condition.kind, condition))
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_unique_code_and_advice() {
        for kind in ConditionKind::ALL.iter().copied() {
            let code = kind.code();
            assert_eq!(
                ConditionKind::from_code(code),
                Some(kind),
                "{code} is used twice"
            );
            assert!(
                code.bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'_'),
                "{code}"
            );
            for text in [kind.summary(), kind.advice()] {
                assert!(!text.is_empty() && !text.ends_with('.'), "{code}: {text}");
                assert!(
                    !text.contains("warren ") && !text.contains("--"),
                    "{code} names a command: {text}"
                );
            }
        }
    }

    #[test]
    fn hiding_symptoms_never_changes_readiness() {
        let set = |kinds: [ConditionKind; 2]| {
            ConditionSet::from_iter(kinds.map(|kind| Condition::new(kind, "")))
        };
        for &one in ConditionKind::ALL {
            for &other in ConditionKind::ALL {
                let both = set([one, other]);
                assert_eq!(
                    both.without_symptoms().is_ready(),
                    both.is_ready(),
                    "{both:?}"
                );
            }
        }
        let revoked = set([ConditionKind::Revoked, ConditionKind::NoTunnel]).without_symptoms();
        assert!(!revoked.contains(ConditionKind::NoTunnel));
    }

    /// Its group's state says whether callers fail.
    #[test]
    fn no_condition_of_a_single_agent_is_critical() {
        for kind in ConditionKind::ALL {
            assert!(
                kind.scope() != ConditionScope::Agent || kind.severity() < Severity::Critical,
                "{kind:?}"
            );
        }
    }

    /// Revocation is permanent.
    #[test]
    fn revoking_is_advised_only_for_agents_that_are_gone_for_good() {
        for kind in ConditionKind::ALL {
            let advice = kind.advice_with_command("site", "agt-1");
            assert!(
                !advice.contains("revoke") || advice.contains("gone for good"),
                "{advice}"
            );
        }
    }

    #[test]
    fn readiness_text_round_trips_and_starts_with_the_status() {
        assert_eq!(ConditionSet::default().to_readiness_text(), "ready\n");
        for kind in ConditionKind::ALL.iter().copied() {
            let set = ConditionSet::from_iter([
                Condition::new(kind, "a: [b]"),
                Condition::new(ConditionKind::Cloned, ""),
            ]);
            let text = set.to_readiness_text();
            assert_eq!(
                text.starts_with("not ready: "),
                kind.stops_service(),
                "{text}"
            );
            assert!(text.contains(kind.advice()), "{text}");
            assert_eq!(ConditionSet::from_readiness_text(&text), set);
        }
    }

    #[test]
    fn set_reports_changes_and_sanitizes_details() {
        let mut set = ConditionSet::default();
        let kind = ConditionKind::DiskUnwritable;
        assert!(set.raise(kind, "disk\nfull") && !set.raise(kind, "disk\nfull"));
        assert_eq!(
            set.get(kind).unwrap().to_string(),
            "cannot write to its data directory: disk full"
        );
        assert!(set.raise(ConditionKind::NoTunnel, &"x".repeat(10_000)));
        assert!(
            set.iter()
                .all(|condition| condition.detail.len() <= MAX_CONDITION_DETAIL_LEN)
        );
        assert_eq!(set.severity(), Some(Severity::Warning));
        assert!(set.set(ConditionKind::NoTunnel, None) && set.clear(kind) && !set.clear(kind));
        assert_eq!(set.severity(), None);
    }
}
