//! Maps the errors of every command to an exit code.

use std::error::Error;

use warren_client::RpcError;
use warren_core::settings::config_reader::ConfigError;
use warren_gateway::{GatewayStartError, setup::SetupError, store::StoreError};
use warren_identity::{CaError, SealError, TokenError};
use warren_terminal::exit::{CliError, Exit};

/// Returns the exit code of the outermost cause that has one, or else [`Exit::Failed`].
pub(crate) fn exit_code_of(error: &anyhow::Error) -> Exit {
    error
        .chain()
        .find_map(exit_code_of_cause)
        .unwrap_or(Exit::Failed)
}

fn exit_code_of_cause(cause: &(dyn Error + 'static)) -> Option<Exit> {
    if let Some(failure) = cause.downcast_ref::<CliError>() {
        return Some(failure.exit_code());
    }
    if let Some(rpc_error) = cause.downcast_ref::<RpcError>() {
        return Some(rpc_error.exit_code());
    }

    if let Some(error) = cause.downcast_ref::<warren_agent::StartError>() {
        return Some(match error.exit_code() {
            2 => Exit::Usage,
            3 => Exit::Refused,
            _ => Exit::Failed,
        });
    }

    if let Some(GatewayStartError::AccessLog { .. } | GatewayStartError::AuditLog { .. }) =
        cause.downcast_ref()
    {
        return Some(Exit::Usage);
    }
    if let Some(error) = cause.downcast_ref() {
        return Some(setup_error_exit_code(error));
    }

    match cause.downcast_ref() {
        Some(StoreError::OpenUnavailable { .. } | StoreError::Unavailable { .. }) => {
            return Some(Exit::Unreachable);
        }
        Some(StoreError::NotEmpty { .. }) => return Some(Exit::Refused),
        _ => {}
    }

    let config_error =
        cause.is::<ConfigError>() || cause.is::<warren_gateway::config::ConfigLoadError>();
    config_error.then_some(Exit::Usage)
}

fn setup_error_exit_code(error: &SetupError) -> Exit {
    match error {
        SetupError::OperatorKey(_)
        | SetupError::OperatorKeyMissing { .. }
        | SetupError::WrongStore { .. }
        | SetupError::StoreMoved
        | SetupError::InvalidAdminToken { .. }
        | SetupError::Authority(CaError::Seal(SealError::WrongKey { .. }))
        | SetupError::KeyRing(TokenError::Seal(SealError::WrongKey { .. })) => Exit::Usage,
        SetupError::OperatorKeyRotationInProgress
        | SetupError::RotationInProgress
        | SetupError::NoRotation
        | SetupError::RotationIncomplete { .. }
        | SetupError::ConcurrentUpdate => Exit::Refused,
        // A transparent error does not appear in the source chain, so classify it here.
        SetupError::Store(error) => exit_code_of_cause(error).unwrap_or(Exit::Failed),
        _ => Exit::Failed,
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use anyhow::Context;
    use warren_core::trace::Tracer;
    use warren_gateway::{
        Gateway, GatewayConfig,
        config::{AccessLogTarget, GatewayOverrides, OperatorKeySource},
        setup::GatewayState,
    };

    use super::*;

    #[test]
    fn outermost_classified_cause_sets_exit_code() {
        let inner = CliError::refused("no");
        let outer = CliError::unreachable("gone").with_source(inner);
        assert_eq!(
            exit_code_of(&anyhow::Error::new(outer).context("while asking")),
            Exit::Unreachable
        );
        assert_eq!(exit_code_of(&anyhow::anyhow!("plain")), Exit::Failed);
    }

    #[test]
    fn config_error_exits_as_usage() {
        let config_error = ConfigError {
            origin: "a.yaml".into(),
            problems: Vec::new(),
        };
        let error = Err::<(), _>(config_error)
            .context("cannot start")
            .unwrap_err();
        assert_eq!(exit_code_of(&error), Exit::Usage);
    }

    /// Uses real startup errors, so that the test holds whichever key is decrypted first.
    #[tokio::test]
    async fn permanent_startup_errors_exit_as_usage() {
        let dir = tempfile::tempdir().unwrap();
        let overrides =
            GatewayOverrides::default().with(serde_json::json!({"data_dir": dir.path()}));
        let mut config = GatewayConfig::parse("test", "", &overrides).unwrap();
        GatewayState::open(&config, SystemTime::now())
            .await
            .unwrap()
            .store
            .close()
            .await;
        let other = "another operator key of the right length".to_owned();
        let wrong = GatewayConfig {
            operator_key: OperatorKeySource::Inline(other),
            ..config.clone()
        };
        let error = GatewayState::open(&wrong, SystemTime::now())
            .await
            .unwrap_err();
        assert_eq!(exit_code_of(&error.into()), Exit::Usage);

        config.listen = "127.0.0.1:0".parse().unwrap();
        config.access_log = AccessLogTarget::File("/nowhere/sessions.jsonl".into());
        let error = Gateway::build(config, Tracer::default(), &Default::default(), None)
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains("`/nowhere/sessions.jsonl`"),
            "{error}"
        );
        assert_eq!(exit_code_of(&error.into()), Exit::Usage);
    }

    #[test]
    fn store_errors_exit_as_unreachable_or_refused() {
        let unavailable = StoreError::Unavailable {
            operation: "list groups",
            source: "gone".into(),
        };
        let error = GatewayStartError::Setup(SetupError::Store(unavailable));
        assert_eq!(exit_code_of(&error.into()), Exit::Unreachable);
        assert_eq!(
            exit_code_of(&StoreError::NotEmpty { what: "users" }.into()),
            Exit::Refused
        );
    }

    #[test]
    fn source_is_printed_after_message() {
        let error =
            anyhow::Error::new(CliError::usage("cannot read `x`").with_source("no such file"));
        assert_eq!(format!("{error:#}"), "cannot read `x`: no such file");
    }
}
