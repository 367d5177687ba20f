//! Maps the errors of every command to an exit code.

use std::error::Error;

use warren_agent::RecoverError;
use warren_core::fields::ConfigError;
use warren_gateway::{setup::SetupError, store::StoreError};
use warren_identity::{AuthorityError, SealError, TokenError};

use crate::{
    client::Refusal,
    exit::{Exit, Failure},
};

/// Returns the exit code of the outermost cause that has one, or else [`Exit::Failed`].
pub(crate) fn exit_code_of(error: &anyhow::Error) -> Exit {
    error.chain().find_map(known).unwrap_or(Exit::Failed)
}

fn known(cause: &(dyn Error + 'static)) -> Option<Exit> {
    if let Some(failure) = cause.downcast_ref::<Failure>() {
        return Some(failure.exit());
    }
    if let Some(refusal) = cause.downcast_ref::<Refusal>() {
        return Some(refusal.exit());
    }
    if let Some(error) = cause.downcast_ref::<warren_agent::StartError>() {
        return Some(match error.exit_code() {
            2 => Exit::Usage,
            3 => Exit::Refused,
            _ => Exit::Failed,
        });
    }
    if let Some(error) = cause.downcast_ref::<RecoverError>() {
        return Some(match error {
            RecoverError::NotEnrolled { .. } => Exit::Usage,
            error if error.is_refusal() => Exit::Refused,
            _ => Exit::Failed,
        });
    }
    match cause.downcast_ref() {
        Some(warren_gateway::StartError::Setup(error)) => return Some(of_setup(error)),
        Some(warren_gateway::StartError::SessionLog { .. }) => return Some(Exit::Usage),
        _ => {}
    }
    if let Some(error) = cause.downcast_ref() {
        return Some(of_setup(error));
    }
    match cause.downcast_ref() {
        Some(StoreError::OpenAway { .. } | StoreError::Away { .. }) => return Some(Exit::Unreachable),
        Some(StoreError::NotEmpty { .. }) => return Some(Exit::Refused),
        _ => {}
    }
    let mistakes = cause.is::<ConfigError>() || cause.is::<warren_gateway::config::LoadError>();
    mistakes.then_some(Exit::Usage)
}

fn of_setup(error: &SetupError) -> Exit {
    match error {
        SetupError::OperatorKey(_)
        | SetupError::OperatorKeyMissing { .. }
        | SetupError::Authority(AuthorityError::Seal(SealError::WrongKey { .. }))
        | SetupError::TokenKey(TokenError::Seal(SealError::WrongKey { .. })) => Exit::Usage,
        SetupError::TwoOperatorKeys
        | SetupError::RotationBegun
        | SetupError::NoRotation
        | SetupError::RotationEarly { .. }
        | SetupError::Overtaken => Exit::Refused,
        // A transparent error does not appear in the source chain, so classify it here.
        SetupError::Store(error) => known(error).unwrap_or(Exit::Failed),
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
        config::{OperatorKeySource, Overrides, SessionLines},
        setup::Foundation,
    };

    use super::*;

    #[test]
    fn the_outermost_cause_that_knows_decides() {
        let inner = Failure::new(Exit::Refused, "no");
        let outer = Failure::unreachable("gone").because(inner);
        assert_eq!(exit_code_of(&anyhow::Error::new(outer).context("while asking")), Exit::Unreachable);
        assert_eq!(exit_code_of(&anyhow::anyhow!("plain")), Exit::Failed);
    }

    #[test]
    fn mistakes_in_a_file_are_wrong_configuration() {
        let mistakes = ConfigError { origin: "a.yaml".into(), problems: Vec::new() };
        let error = Err::<(), _>(mistakes).context("cannot start").unwrap_err();
        assert_eq!(exit_code_of(&error), Exit::Usage);
    }

    /// Uses real startup errors, so that the test holds whichever key is decrypted first.
    #[tokio::test]
    async fn what_the_same_start_fails_at_again_is_wrong_configuration() {
        let folder = tempfile::tempdir().unwrap();
        let overrides = Overrides { data_dir: Some(folder.path().to_owned()), ..Default::default() };
        let mut config = GatewayConfig::parse("test", "", &overrides).unwrap();
        Foundation::open(&config, SystemTime::now()).await.unwrap().store.close().await;
        let other = "another operator key of the right length".to_owned();
        let wrong = GatewayConfig { operator_key: OperatorKeySource::Text(other), ..config.clone() };
        let error = Foundation::open(&wrong, SystemTime::now()).await.unwrap_err();
        assert_eq!(exit_code_of(&error.into()), Exit::Usage);

        config.listen = "127.0.0.1:0".parse().unwrap();
        config.access_log = SessionLines::File("/nowhere/sessions.jsonl".into());
        let error = Gateway::build(config, Tracer::default()).await.unwrap_err();
        assert!(error.to_string().contains("`/nowhere/sessions.jsonl`"), "{error}");
        assert_eq!(exit_code_of(&error.into()), Exit::Usage);
    }

    #[test]
    fn a_store_that_does_not_answer_is_not_reachable_and_one_that_is_not_empty_refuses() {
        let away = StoreError::Away { act: "list groups", source: "gone".into() };
        let error = warren_gateway::StartError::Setup(SetupError::Store(away));
        assert_eq!(exit_code_of(&error.into()), Exit::Unreachable);
        assert_eq!(exit_code_of(&StoreError::NotEmpty { what: "users" }.into()), Exit::Refused);
    }

    #[test]
    fn the_cause_is_told_after_the_failure() {
        let error = anyhow::Error::new(Failure::usage("cannot read `x`").because("no such file"));
        assert_eq!(format!("{error:#}"), "cannot read `x`: no such file");
    }
}
