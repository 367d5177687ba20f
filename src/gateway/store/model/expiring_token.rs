//! Long-lived tokens that are about to expire.

use warren_core::id::Tenant;

const DAY_S: u64 = 86_400;
/// The longest time by which a warning precedes the expiry.
pub(crate) const MAX_NOTICE_S: u64 = 30 * DAY_S;

/// A token that is in its warning period, or has expired while it is still in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiringToken {
    pub kind: TokenKind,
    /// `None` for global scope.
    pub tenant: Option<Tenant>,
    /// The name of the caller or user with its scope, or the ID of a registration token.
    pub name: String,
    /// In Unix seconds.
    pub expires_s: u64,
    /// Whether this gateway knows that something depends on the token.
    pub is_in_use: bool,
}

/// What a token is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum TokenKind {
    Caller,
    User,
    Registration,
}

/// Returns whether a token is in the last quarter of its life and its last 30 days, or past them.
/// One that lasts a day at most, as every lease does, is meant to expire.
pub(crate) fn is_due_for_rotation(created_s: u64, expires_s: u64, now_s: u64) -> bool {
    let lifetime_s = expires_s.saturating_sub(created_s);
    let notice_s = MAX_NOTICE_S.min(lifetime_s / 4);
    lifetime_s > DAY_S && now_s + notice_s >= expires_s
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_lived_token_near_its_end_is_due() {
        for (lifetime, today, is_due) in [
            (365, 334, false),
            (365, 335, true),
            (365, 400, true),
            (28, 20, false),
            (28, 21, true),
            (1, 1, false),
        ] {
            let found = is_due_for_rotation(0, lifetime * DAY_S, today * DAY_S);
            assert_eq!(found, is_due, "day {today} of {lifetime}");
        }
    }
}
