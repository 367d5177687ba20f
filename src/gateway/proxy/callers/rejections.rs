//! Counts, logs and records rejected callers.

use std::{error::Error, net::SocketAddr};

use warren_access::token_owner::AuthError;
use warren_fleet::{metrics::count_rejected_request, resource_key::ResourceKey};
use warren_net::{
    log_sampling::{LogSampler, failed_session_sampler},
    sampled,
};
use warren_protocols::rejection::FailureContext;

use super::{CallerServices, error::CallerError};

impl CallerServices {
    /// Reports a rejected caller in the metrics, the log and the list of failed sessions. Returns
    /// the context for the caller's error message, which has a session ID only if the caller has a
    /// real token.
    pub(super) fn report_rejection(
        &self,
        error: &CallerError,
        remote_addr: SocketAddr,
        key: Option<&ResourceKey>,
    ) -> FailureContext {
        static UNAUTHENTICATED: LogSampler = LogSampler::new();

        let reason = error.reason();
        count_rejected_request(reason);
        if let CallerError::OpenFailed(failure) = error {
            // The session has its own record and log line.
            return (*failure.context).clone();
        }

        let (key, caller) = attribute_rejection(error, key);
        let key = key.as_ref();
        let detail = customer_visible_detail(error);
        let session = self.dispatcher.sessions.record_caller_rejection(
            key,
            remote_addr,
            caller,
            reason,
            &detail,
        );

        let directory = self.dispatcher.registry.directory();
        let is_authenticated = error.is_after_authentication();
        let sampler = if is_authenticated {
            failed_session_sampler(true)
        } else {
            &UNAUTHENTICATED
        };
        sampled!(
            in sampler,
            info,
            %session,
            %remote_addr,
            group = key.map(|key| directory.group_label(key.group)).as_deref(),
            resource = key.map(|key| key.resource.as_str()),
            reason,
            error = error as &dyn Error,
            "caller rejected"
        );

        let session = if is_authenticated {
            session
        } else {
            String::new()
        };
        FailureContext {
            session,
            ..FailureContext::gateway(reason)
        }
    }

    /// Like [`Self::report_rejection`], for HTTP. A request without a token is the normal first
    /// step of Basic authentication (RFC 9110, section 11.6.1), so it is only counted.
    pub(super) fn report_http_rejection(
        &self,
        error: &CallerError,
        remote_addr: SocketAddr,
        key: Option<&ResourceKey>,
    ) -> FailureContext {
        match error {
            CallerError::Auth(AuthError::MissingToken) => {
                count_rejected_request(error.reason());
                FailureContext::gateway(error.reason())
            }
            _ => self.report_rejection(error, remote_addr, key),
        }
    }
}

/// Returns the resource and the caller's name to record, so that operators can tell whose token has
/// expired. A resource's customer learns the name only if the token allowed that resource. Records
/// without a resource are visible only with global scope.
fn attribute_rejection<'a>(
    error: &'a CallerError,
    requested: Option<&ResourceKey>,
) -> (Option<ResourceKey>, Option<&'a str>) {
    let CallerError::Auth(AuthError::TokenExpired { caller, grants }) = error else {
        return (requested.cloned(), None);
    };

    let key = requested.cloned().or_else(|| match &**grants {
        [only] => Some(ResourceKey {
            group: only.group,
            resource: only.resource.clone()?,
        }),
        _ => None,
    });

    let is_visible = key.as_ref().is_none_or(|key| {
        grants
            .iter()
            .any(|grant| grant.covers(key.group, &key.resource))
    });
    (key, is_visible.then_some(caller.as_str()))
}

/// Returns a description of the rejection that the resource's customer may see. The caller may
/// belong to another customer, so the text omits the caller's name, its resources and anything that
/// it sent.
fn customer_visible_detail(error: &CallerError) -> String {
    let text = match error {
        CallerError::Auth(AuthError::MissingToken) => "the caller sent no token",
        CallerError::Auth(AuthError::TokenExpired { .. }) => "the token has expired",
        CallerError::Auth(AuthError::ViewerRole { .. }) => {
            "the token belongs to a user with the viewer role"
        }
        CallerError::NotAllowed { .. } | CallerError::NoResources { .. } => {
            "the token does not allow this resource"
        }
        CallerError::Ambiguous { .. } | CallerError::AmbiguousDatabase { .. } => {
            "the request matches more than one resource"
        }
        CallerError::UnknownHost { .. } => "no resource matches the hostname",
        CallerError::LoginUnsupported { .. } => {
            "the resource does not accept this type of database login"
        }
        CallerError::ResourceNotNamed { .. } => "the login does not name its resource",
        CallerError::CustomerNotNamed { .. } => "the request does not name its customer",
        CallerError::InvalidAccessKey => "invalid S3 access key",
        CallerError::Signature(_) => "invalid or expired S3 signature",
        CallerError::Upgrade(_) => "invalid tunnel request",
        CallerError::Auth(AuthError::UnknownToken)
        | CallerError::Auth(AuthError::InvalidProof)
        | CallerError::Auth(AuthError::RegistrationToken)
        | CallerError::NotAToken
        | CallerError::ApiTokenAsPassword
        | CallerError::WrongResource
        | CallerError::HttpVersion
        | CallerError::OpenFailed(_)
        | CallerError::Stopping
        | CallerError::TunnelLimit
        | CallerError::Auth(AuthError::Store(_)) => return error.to_string(),
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use warren_fleet::testing::{name, test_group_id};
    use warren_store::ResourceGrant;

    use super::*;

    #[test]
    fn expired_caller_is_named_only_where_it_had_access() {
        let key = |resource: &str| ResourceKey {
            group: test_group_id(),
            resource: name(resource),
        };
        let expired = |resource: Option<&str>| {
            CallerError::Auth(AuthError::TokenExpired {
                caller: "etl".to_owned(),
                grants: Box::new([ResourceGrant {
                    group: test_group_id(),
                    resource: resource.map(name),
                }]),
            })
        };
        let one = expired(Some("db"));
        let all = expired(None);
        assert_eq!(
            attribute_rejection(&one, Some(&key("db"))),
            (Some(key("db")), Some("etl"))
        );
        assert_eq!(
            attribute_rejection(&one, Some(&key("wiki"))),
            (Some(key("wiki")), None)
        );
        assert_eq!(
            attribute_rejection(&one, None),
            (Some(key("db")), Some("etl"))
        );
        assert_eq!(attribute_rejection(&all, None), (None, Some("etl")));
    }
}
