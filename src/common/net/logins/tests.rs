//! Tests how attempts take turns. The decisions are tested in `warren_core::credential`.

use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::*;

const LOGIN_TIME: Duration = Duration::from_millis(20);

/// A server that counts its failed logins, and the logins in progress.
#[derive(Default)]
struct Server {
    extra_delay: Duration,
    failures: AtomicUsize,
    in_progress: AtomicUsize,
    most_in_progress: AtomicUsize,
}

impl Server {
    async fn log_in(&self, account: &Account, password: &str) -> Result<bool, LoginSuspended> {
        let send = |password: LocalPassword| async move {
            let in_progress = self.in_progress.fetch_add(1, SeqCst) + 1;
            self.most_in_progress.fetch_max(in_progress, SeqCst);
            sleep(LOGIN_TIME + self.extra_delay).await;
            self.in_progress.fetch_sub(1, SeqCst);

            if *password.0 == "right" {
                return (true, Some(Outcome::Accepted));
            }
            self.failures.fetch_add(1, SeqCst);
            let message = "the server said no".to_owned();
            (false, Some(Outcome::Failed(FailureKind::Login, message)))
        };
        let password = LocalPassword(password.to_owned().into());
        account.log_in(password, Route::DEFAULT, send).await
    }
}

fn account(user: &str) -> Account {
    Account::named(AccountName {
        kind: AccountKind::Target,
        server: "db.corp:5432".to_owned(),
        user: user.to_owned(),
        secret: None,
    })
}

#[tokio::test]
async fn burst_with_a_wrong_password_fails_twice_and_says_why_the_rest_were_not_sent() {
    let server = Server::default();
    let account = account("typo");
    let results = join_all((0..40).map(|_| server.log_in(&account, "wrong"))).await;

    assert_eq!(server.failures.load(SeqCst), 2);
    let suspended = results[39].clone().unwrap_err();
    assert!(suspended.failed_at < suspended.until);
    assert!(suspended.to_string().ends_with("Z, the server said no"));
    assert!(account.describe_refusal().unwrap().contains("`typo`"));

    assert_eq!(server.log_in(&account, "right").await, Ok(true));
    assert_eq!(account.describe_refusal(), None);
}

#[tokio::test]
async fn burst_waits_for_a_server_that_delays_its_rejections() {
    let server = Server {
        extra_delay: crate::timeouts::LoginTimeouts::DEFAULT.turn,
        ..Server::default()
    };
    let account = account("delayed");
    join_all((0..20).map(|_| server.log_in(&account, "wrong"))).await;
    assert_eq!(server.failures.load(SeqCst), 2);
}

#[tokio::test]
async fn burst_with_the_right_password_waits_only_for_the_first_login() {
    let server = Server::default();
    let account = account("pool");
    let results = join_all((0..40).map(|_| server.log_in(&account, "right"))).await;

    assert_eq!(results, vec![Ok(true); 40]);
    assert!(server.most_in_progress.load(SeqCst) > 1);
}

#[tokio::test]
async fn stored_state_contains_no_password() {
    let server = Server::default();
    assert_eq!(
        server.log_in(&account("stored"), "hunter2").await,
        Ok(false)
    );

    let json = String::from_utf8(snapshot().unwrap()).unwrap();
    assert!(json.contains("the server said no") && !json.contains("hunter2"));
}
