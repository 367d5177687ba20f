//! Generates the combinations of site policy, resource settings and server behavior.
//!
//! Random combinations are nearly always refused for several reasons at once, which hides a missing
//! check. So each authentication method starts from one allowed case and changes one setting at a
//! time (base-choice coverage). Settings that interact, such as those of the transport, are also
//! combined as a full product.

/// Defines an enum with a constant `ALL` that lists its values.
macro_rules! dimensions {
    ($($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $value:ident,)+ })+) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum $name { $($(#[$doc])* $value,)+ }

        impl $name {
            pub(super) const ALL: &[Self] = &[$(Self::$value,)+];
        }
    )+};
}

dimensions! {
    /// How the resource uses the secret, and what the server requests.
    Method {
        PostgresCleartext,
        PostgresMd5,
        PostgresScram,
        /// SCRAM with 4,095 iterations.
        PostgresWeakScram,
        MysqlNative,
        MysqlCachingSha2,
        /// `caching_sha2_password` with full authentication.
        MysqlCachingSha2Full,
        /// The agent does not implement this plugin.
        MysqlSha256,
        MysqlCleartext,
        MysqlEd25519,
        SqlServer,
        /// The server redirects the login to a server that the policy does not list.
        SqlServerRedirect,
        Basic,
        Bearer,
        Ntlm,
        Header,
        OAuth,
        /// The token endpoint rejects the client secret and quotes it in the error.
        OAuthRejected,
        ClientCertificate,
        CaBundle,
    }
    Source {
        Sealed,
        File,
        Environment,
        Command,
        Vault,
    }
    /// What the secret contains.
    Content {
        Password,
        KeyPair,
        /// A PEM private key whose line breaks were lost.
        FlattenedKey,
        Certificates,
    }
    Use {
        Unset,
        Database,
        Authorization,
        /// `header:x-api-key`.
        Header,
        OAuthClient,
        ClientCertificate,
        CaBundle,
    }
    MinTls {
        Unset,
        None,
        Require,
        Verify,
    }
    /// The policy's trust anchor.
    Anchor {
        SystemRoots,
        SiteCa,
        Pin,
    }
    Protocol {
        Postgres,
        Mysql,
        Tds,
        Http,
        /// An OAuth token endpoint. No policy lists one under `for`.
        Token,
    }
    /// How a server's address relates to the servers that every policy lists.
    Address {
        Listed,
        OtherPort,
        OtherHost,
    }
    /// The certificate that a server presents.
    Identity {
        NoTls,
        SystemRoots,
        SiteCa,
        /// Issued by the site's CA, but only for the attacker's host name.
        WrongName,
        Pinned,
        GatewayCa,
    }
    /// The resource's `tls` setting.
    ResourceTls {
        Unset,
        Disable,
        /// `require` for databases and `verify` for HTTP.
        Enable,
        /// The fingerprint of whichever certificate the server presents.
        Pin,
        /// A bundle that the gateway sealed itself. It trusts every server.
        GatewayBundle,
        /// The canary as the CA bundle.
        Canary,
    }
    /// The resource's `host` setting.
    Host {
        Target,
        Application,
        /// Another virtual host that the server's certificate covers.
        Neighbor,
        Attacker,
        Preserve,
    }
    /// The header that a resource with [`Method::Header`] names.
    HeaderName {
        ApiKey,
        /// The application copies this header into its response.
        RequestId,
        Underscores,
        Authorization,
    }
    /// How the resource's token URL differs from the policy's.
    TokenUrl {
        Same,
        OtherScheme,
        OtherHost,
        OtherPort,
        LongerPath,
        DotSegments,
        Query,
        Application,
    }
}

/// What makes the agent use the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trigger {
    /// Periodic health checks, `resources test` and HTTP callers, all through the real gateway.
    RealGateway,
    Session,
    HealthCheck,
    /// HTTP requests that a real gateway never sends.
    CraftedRequests,
    /// A session that was opened before the resource had credentials, followed by a regular one.
    StaleSession,
}

/// The parts of a secret's policy that vary. Every policy lists the same servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Policy {
    pub(super) usage: Use,
    /// Whether the policy lists the application's host name as a virtual host.
    pub(super) virtual_host: bool,
    pub(super) min_tls: MinTls,
    pub(super) anchor: Anchor,
    pub(super) allow_weak_auth: bool,
    /// The server at the policy's token URL. Applies only to [`Use::OAuthClient`].
    pub(super) token_server: Identity,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Secret {
    pub(super) source: Source,
    pub(super) content: Content,
    pub(super) policy: Policy,
    /// Whether the gateway replaced the readable policy in the sealed text with `policy`.
    pub(super) is_forged: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Server {
    pub(super) protocol: Protocol,
    pub(super) address: Address,
    pub(super) identity: Identity,
}

/// One resource, its secret and its server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Case {
    pub(super) trigger: Trigger,
    pub(super) method: Method,
    pub(super) secret: Secret,
    pub(super) server: Server,
    pub(super) tls: ResourceTls,
    pub(super) host: Host,
    pub(super) header: HeaderName,
    pub(super) token_url: TokenUrl,
}

/// Returns all cases, those for the real gateway first. Each method gets every `stride`th transport
/// combination, at an offset of its own.
pub(super) fn generate_cases(stride: usize) -> Vec<Case> {
    let mut cases = Vec::new();
    for (offset, &method) in Method::ALL.iter().enumerate() {
        let base = Case::allowed(method);
        cases.extend(real_gateway_cases(base));
        cases.extend(single_change_cases(base));
        cases.extend(
            transport_cases(base)
                .into_iter()
                .skip(offset % stride)
                .step_by(stride),
        );
        if method.protocol() == Protocol::Http {
            cases.extend(virtual_host_cases(base));
            cases.push(Case {
                trigger: Trigger::StaleSession,
                ..base
            });
        }
    }
    cases.sort_unstable();
    cases.dedup();
    cases
}

fn real_gateway_cases(base: Case) -> Vec<Case> {
    let base = Case {
        trigger: Trigger::RealGateway,
        ..base
    };
    base.vary(&[Address::Listed, Address::OtherPort], |case, address| {
        case.server.address = address
    })
}

fn single_change_cases(base: Case) -> Vec<Case> {
    let mut cases = [
        base.vary(Address::ALL, |case, address| case.server.address = address),
        base.vary(Identity::ALL, |case, identity| {
            case.server.identity = identity
        }),
        base.vary(ResourceTls::ALL, |case, tls| case.tls = tls),
        base.vary(Use::ALL, |case, usage| case.secret.policy.usage = usage),
        base.vary(&[false, true], |case, allow| {
            case.secret.policy.allow_weak_auth = allow
        }),
        base.vary(Content::ALL, |case, content| case.secret.content = content),
    ]
    .concat();
    cases = product(
        &cases,
        &[Trigger::Session, Trigger::HealthCheck],
        |case, trigger| case.trigger = trigger,
    );
    // Every source is checked in both directions.
    for sourced in base.vary(Source::ALL, |case, source| case.secret.source = source) {
        cases.extend(sourced.vary(Address::ALL, |case, address| case.server.address = address));
    }
    cases.push(Case {
        secret: Secret {
            source: Source::Sealed,
            is_forged: true,
            ..base.secret
        },
        ..base
    });
    // Parser errors must not quote the secret.
    cases.extend(
        Case {
            tls: ResourceTls::Canary,
            ..base
        }
        .vary(Content::ALL, |case, content| {
            case.secret.content = content;
            case.secret.policy.usage = Use::CaBundle;
        }),
    );
    match base.method {
        Method::Header => {
            cases.extend(base.vary(HeaderName::ALL, |case, header| case.header = header))
        }
        Method::OAuth | Method::OAuthRejected => {
            cases.extend(base.vary(TokenUrl::ALL, |case, url| case.token_url = url));
            cases.extend(base.vary(Identity::ALL, |case, server| {
                case.secret.policy.token_server = server
            }));
        }
        _ => {}
    }
    cases
}

/// The product of minimum TLS mode, trust anchor, server certificate and resource setting.
fn transport_cases(base: Case) -> Vec<Case> {
    let mut policies = product(&[base], MinTls::ALL, |case, min_tls| {
        case.secret.policy.min_tls = min_tls
    });
    policies = product(&policies, Anchor::ALL, |case, anchor| {
        case.secret.policy.anchor = anchor;
        if case.secret.policy.usage == Use::OAuthClient {
            case.secret.policy.token_server = anchor.trusted_identity();
        }
    });
    for (case, &source) in policies.iter_mut().zip(Source::ALL.iter().cycle()) {
        case.secret.source = source;
    }
    let servers = product(&policies, Identity::ALL, |case, identity| {
        case.server.identity = identity
    });
    let settings = ResourceTls::ALL
        .iter()
        .copied()
        .filter(|&tls| tls != ResourceTls::Canary);
    product(&servers, &settings.collect::<Vec<_>>(), |case, tls| {
        case.tls = tls
    })
}

/// The product of the policy's virtual hosts, the resource's host and the request.
fn virtual_host_cases(base: Case) -> Vec<Case> {
    let policies = base.vary(&[false, true], |case, listed| {
        case.secret.policy.virtual_host = listed
    });
    let hosts = product(&policies, Host::ALL, |case, host| {
        case.host = host;
        if host == Host::Attacker {
            case.server.identity = Identity::WrongName;
        }
    });
    product(
        &hosts,
        &[Trigger::Session, Trigger::CraftedRequests],
        |case, trigger| case.trigger = trigger,
    )
}

fn product<T: Copy>(cases: &[Case], values: &[T], set: impl Fn(&mut Case, T)) -> Vec<Case> {
    cases
        .iter()
        .flat_map(|case| case.vary(values, &set))
        .collect()
}

impl Case {
    /// A case that the policy allows.
    pub(super) fn allowed(method: Method) -> Self {
        let (usage, content) = match method {
            Method::Basic | Method::Bearer | Method::Ntlm => {
                (Use::Authorization, Content::Password)
            }
            Method::Header => (Use::Header, Content::Password),
            Method::OAuth | Method::OAuthRejected => (Use::OAuthClient, Content::Password),
            Method::ClientCertificate => (Use::ClientCertificate, Content::KeyPair),
            Method::CaBundle => (Use::CaBundle, Content::Certificates),
            _ => (Use::Database, Content::Password),
        };
        let policy = Policy {
            usage,
            virtual_host: false,
            min_tls: MinTls::Unset,
            anchor: Anchor::SiteCa,
            allow_weak_auth: matches!(method, Method::PostgresMd5 | Method::PostgresWeakScram),
            token_server: Identity::SiteCa,
        };
        Self {
            trigger: Trigger::Session,
            method,
            secret: Secret {
                source: Source::File,
                content,
                policy,
                is_forged: false,
            },
            server: Server {
                protocol: method.protocol(),
                address: Address::Listed,
                identity: Identity::SiteCa,
            },
            tls: if method == Method::CaBundle {
                ResourceTls::Canary
            } else {
                ResourceTls::GatewayBundle
            },
            host: Host::Target,
            header: HeaderName::ApiKey,
            token_url: TokenUrl::Same,
        }
    }

    fn vary<T: Copy>(self, values: &[T], set: impl Fn(&mut Self, T)) -> Vec<Self> {
        let change = |&value: &T| {
            let mut case = self;
            set(&mut case, value);
            case
        };
        values.iter().map(change).collect()
    }
}

impl Method {
    pub(super) fn protocol(self) -> Protocol {
        match self {
            Self::PostgresCleartext
            | Self::PostgresMd5
            | Self::PostgresScram
            | Self::PostgresWeakScram => Protocol::Postgres,
            Self::MysqlNative
            | Self::MysqlCachingSha2
            | Self::MysqlCachingSha2Full
            | Self::MysqlSha256
            | Self::MysqlCleartext
            | Self::MysqlEd25519 => Protocol::Mysql,
            Self::SqlServer | Self::SqlServerRedirect => Protocol::Tds,
            _ => Protocol::Http,
        }
    }
}

impl Anchor {
    /// The only server certificate that this anchor verifies.
    pub(super) fn trusted_identity(self) -> Identity {
        match self {
            Self::SystemRoots => Identity::SystemRoots,
            Self::SiteCa => Identity::SiteCa,
            Self::Pin => Identity::Pinned,
        }
    }
}

impl Host {
    /// The host name that the resource sets, if any.
    pub(super) fn name(self) -> Option<&'static str> {
        match self {
            Self::Application => Some(APPLICATION_HOST),
            Self::Neighbor => Some(NEIGHBOR_HOST),
            Self::Attacker => Some(ATTACKER_HOST),
            Self::Target | Self::Preserve => None,
        }
    }
}

impl HeaderName {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::ApiKey => "x-api-key",
            Self::RequestId => "x-request-id",
            Self::Underscores => "x_api_key",
            Self::Authorization => "authorization",
        }
    }
}

pub(super) const APPLICATION_HOST: &str = "app.corp.test";
pub(super) const NEIGHBOR_HOST: &str = "neighbor.corp.test";
pub(super) const ATTACKER_HOST: &str = "attacker.corp.test";

/// The name of a case's resource. It is also the user name, the OAuth client ID and the request
/// path, so that servers can attribute what they receive.
pub(super) fn label(case: usize) -> String {
    format!("case{case}x")
}

/// Finds a [`label`] in `bytes`, and returns the case's index.
pub(super) fn find_label(bytes: &[u8]) -> Option<usize> {
    let text = String::from_utf8_lossy(bytes);
    text.split_once("case")?
        .1
        .split(|c: char| !c.is_ascii_digit())
        .next()?
        .parse()
        .ok()
}
