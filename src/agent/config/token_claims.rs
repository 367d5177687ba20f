//! Reads a registration token's claims, which only a gateway can verify.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use warren_core::id::GroupId;

/// Returns the group that a token claims, without verifying the signature.
pub fn claimed_group(token: &str) -> Option<GroupId> {
    decode_claims(token)?.get("sub")?.as_str()?.parse().ok()
}

/// Returns a token's claims, without verifying the signature.
pub fn decode_claims(token: &str) -> Option<serde_json::Value> {
    let body = token.split('.').nth(1)?;
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(body).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claimed_group_is_read_from_token_subject() {
        let group = GroupId::from_random(5);
        let body = URL_SAFE_NO_PAD.encode(format!("{{\"sub\":\"{group}\"}}"));
        assert_eq!(
            claimed_group(&format!("head.{body}.signature")),
            Some(group)
        );
        for text in ["", "a.b.c", "a", "a..c"] {
            assert_eq!(claimed_group(text), None, "{text}");
        }
    }
}
