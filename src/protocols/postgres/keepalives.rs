//! Asks the server to probe a session's connection (PostgreSQL manual, "TCP Settings").
//!
//! When an agent's host dies, nothing closes its connections. By default, the server then keeps
//! their transactions and locks for over two hours.

use super::Startup;

/// The server gives up after 10 + 8 × 5 = 50 seconds, so a session survives a break of 35.
///
/// `tcp_user_timeout` is left out, because it also ends a session whose caller has stopped reading.
const SETTINGS: [(&str, &str); 3] = [
    ("tcp_keepalives_idle", "10"),
    ("tcp_keepalives_interval", "5"),
    ("tcp_keepalives_count", "8"),
];
const PREFIX: &str = "tcp_keepalives_";
/// The SQLSTATEs `feature_not_supported` and `undefined_object`.
const UNKNOWN_SETTING_CODES: [&str; 2] = ["0A000", "42704"];

/// Returns `startup` with the settings, or `None` if the client has chosen any of them itself.
pub(super) fn request_in(startup: &Startup) -> Option<Startup> {
    let options = startup.get_bytes("options");
    if startup.names().chain(options).any(mentions_keepalives) {
        return None;
    }

    let mut startup = startup.clone();
    for (name, value) in SETTINGS {
        startup.set(name, value);
    }
    Some(startup)
}

/// Whether the settings may be the cause of an error with this SQLSTATE and message.
pub(super) fn may_have_caused(code: &str, message: &str) -> bool {
    UNKNOWN_SETTING_CODES.contains(&code) || mentions_keepalives(message.as_bytes())
}

/// The server ignores case in the names of settings, and reads `-` as `_` in `options`.
fn mentions_keepalives(text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(text).to_ascii_lowercase();
    text.replace('-', "_").contains(PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle_time_with(name: &str, value: &str) -> Option<String> {
        let mut startup = Startup::new("app");
        startup.set(name, value);
        Some(request_in(&startup)?.get("tcp_keepalives_idle")?.to_owned())
    }

    #[test]
    fn keepalives_are_requested_unless_the_client_has_its_own() {
        assert_eq!(
            idle_time_with("options", "-c search_path=app").unwrap(),
            "10"
        );
        assert_eq!(
            idle_time_with("application_name", "tcp_keepalives_test").unwrap(),
            "10"
        );

        assert_eq!(idle_time_with("TCP_Keepalives_Count", "3"), None);
        assert_eq!(
            idle_time_with("options", "-c tcp_keepalives_idle=600"),
            None
        );
        assert_eq!(idle_time_with("options", "--tcp-keepalives-idle=600"), None);
    }

    #[test]
    fn only_a_refused_setting_is_blamed_on_them() {
        assert!(may_have_caused(
            "08P01",
            "unsupported startup parameter: tcp_keepalives_idle"
        ));
        assert!(may_have_caused("0A000", "options are not supported"));
        assert!(!may_have_caused("08P01", "SASL authentication failed"));
        assert!(!may_have_caused("53300", "sorry, too many clients already"));
    }
}
