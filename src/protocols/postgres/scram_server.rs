//! The server side of SCRAM-SHA-256 (RFC 5802, RFC 7677), with which a client proves that it has a
//! token without sending it.
//!
//! All tokens share one salt. Salts protect against precomputed guesses, which are useless against
//! 168 random bits. The gateway's challenge is therefore the same for known and unknown users.

use std::num::NonZeroU32;

use aws_lc_rs::{constant_time, digest, hmac, pbkdf2, rand};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use postgres_protocol::authentication::sasl::{SCRAM_SHA_256, SCRAM_SHA_256_PLUS};
use zeroize::Zeroizing;

use super::{
    ClientLoginError,
    client_exchange::{read_password_message, send_auth_message},
    message::{self, AUTH_SASL, AUTH_SASL_CONTINUE, AUTH_SASL_FINAL},
};
use crate::stream::ByteStream;

/// The user name prefix that selects SCRAM. The caller's name follows it.
pub const SCRAM_USER_PREFIX: &str = "scram.";

const SALT: &[u8; 16] = b"warren's callers";
/// The PBKDF2 iteration count, which is PostgreSQL's default. Some clients refuse fewer iterations.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4_096).unwrap();
/// The GS2 flag of a client that uses `tls-server-end-point` channel binding (RFC 5929, section 4).
const GS2_TLS_SERVER_END_POINT: &str = "p=tls-server-end-point";

/// The stored keys that verify proofs for one token (RFC 5802, section 3). They do not reveal the
/// token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScramVerifier {
    /// The token's SHA-256.
    token_hash: [u8; 32],
    stored_key: [u8; 32],
    server_key: [u8; 32],
}

/// A client's proof that it has a token. A [`ScramVerifier`] determines which token.
#[derive(Debug)]
pub struct ScramProof {
    /// The `AuthMessage`: the exchange so far, without the proof.
    auth_message: String,
    proof: [u8; 32],
}

/// The `ClientKey` and `ServerKey` of a password (RFC 5802, section 3).
pub(super) struct ScramKeys {
    pub(super) client: Zeroizing<[u8; 32]>,
    pub(super) server: Zeroizing<[u8; 32]>,
}

impl ScramKeys {
    /// Runs PBKDF2, which is too slow for a runtime thread.
    pub(super) fn derive(password: &[u8], salt: &[u8], iterations: NonZeroU32) -> Self {
        let mut salted = Zeroizing::new([0_u8; 32]);
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        pbkdf2::derive(algorithm, iterations, salt, password, salted.as_mut_slice());
        Self {
            client: Zeroizing::new(hmac_sha256(salted.as_slice(), b"Client Key")),
            server: Zeroizing::new(hmac_sha256(salted.as_slice(), b"Server Key")),
        }
    }
}

impl ScramVerifier {
    /// Derives the verifier of a token, which takes about a millisecond.
    pub fn from_token(token: &str) -> Self {
        let keys = ScramKeys::derive(token.as_bytes(), SALT, ITERATIONS);
        Self {
            token_hash: sha256(token.as_bytes()),
            stored_key: sha256(keys.client.as_slice()),
            server_key: *keys.server,
        }
    }

    /// Returns whether this verifier belongs to the token with this SHA-256 hash.
    pub fn matches_token(&self, token_hash: &[u8; 32]) -> bool {
        self.token_hash == *token_hash
    }

    pub fn to_base64(&self) -> String {
        BASE64_STANDARD.encode([self.token_hash, self.stored_key, self.server_key].concat())
    }

    pub fn parse(text: &str) -> Option<Self> {
        let bytes = BASE64_STANDARD.decode(text).ok()?;
        let (token_hash, rest) = bytes.split_first_chunk()?;
        let (stored, server) = rest.split_first_chunk()?;
        Some(Self {
            token_hash: *token_hash,
            stored_key: *stored,
            server_key: server.try_into().ok()?,
        })
    }
}

impl ScramProof {
    /// Verifies the proof and returns the `AuthenticationSASLFinal` message, or `None` if the proof
    /// was made with another token.
    pub fn verify(&self, verifier: &ScramVerifier) -> Option<Bytes> {
        let mut key = hmac_sha256(&verifier.stored_key, self.auth_message.as_bytes());
        key.iter_mut()
            .zip(self.proof)
            .for_each(|(byte, proof)| *byte ^= proof);
        constant_time::verify_slices_are_equal(&sha256(&key), &verifier.stored_key).ok()?;
        let server_signature = BASE64_STANDARD.encode(hmac_sha256(
            &verifier.server_key,
            self.auth_message.as_bytes(),
        ));
        Some(message::encode(
            b'R',
            &[
                &AUTH_SASL_FINAL.to_be_bytes(),
                b"v=",
                server_signature.as_bytes(),
            ],
        ))
    }
}

/// Runs a SCRAM exchange up to the client's proof. Returns `None` if the client disconnects
/// instead.
///
/// `channel_binding` is the TLS connection's `tls-server-end-point` value. Without it,
/// `SCRAM-SHA-256-PLUS` is not offered.
///
/// # Errors
///
/// Fails on an I/O error, a malformed message or a channel binding mismatch.
pub async fn request_scram_proof(
    stream: &mut impl ByteStream,
    channel_binding: Option<&[u8]>,
) -> Result<Option<ScramProof>, ClientLoginError> {
    let plus_offer = if channel_binding.is_some() {
        [SCRAM_SHA_256_PLUS, "\0"].concat()
    } else {
        String::new()
    };
    send_auth_message(
        stream,
        AUTH_SASL,
        &format!("{plus_offer}{SCRAM_SHA_256}\0\0"),
    )
    .await?;
    let Some(client_first) = read_password_message(stream).await? else {
        return Ok(None);
    };
    let ClientFirstMessage {
        header,
        bare,
        nonce,
    } = ClientFirstMessage::parse(&client_first, channel_binding.is_some())
        .ok_or(ClientLoginError::ExpectedScram)?;

    let mut server_nonce = [0; 18];
    rand::fill(&mut server_nonce).map_err(|_| ClientLoginError::ExpectedScram)?;
    let nonce = format!("r={nonce}{}", BASE64_STANDARD.encode(server_nonce));
    let server_first = format!("{nonce},s={},i={ITERATIONS}", BASE64_STANDARD.encode(SALT));
    send_auth_message(stream, AUTH_SASL_CONTINUE, &server_first).await?;

    let Some(client_final) = read_password_message(stream).await? else {
        return Ok(None);
    };
    let client_final =
        ClientFinalMessage::parse(&client_final, &nonce).ok_or(ClientLoginError::ExpectedScram)?;

    let binding_data: &[u8] = match channel_binding {
        Some(data) if header.starts_with(GS2_TLS_SERVER_END_POINT) => data,
        _ => &[],
    };
    let expected_binding = BASE64_STANDARD.encode([header.as_bytes(), binding_data].concat());
    if client_final.binding != format!("c={expected_binding}") {
        return Err(ClientLoginError::ChannelBindingMismatch);
    }

    Ok(Some(ScramProof {
        auth_message: format!("{bare},{server_first},{}", client_final.without_proof),
        proof: client_final.proof,
    }))
}

/// A parsed `client-first-message` (RFC 5802, section 7).
struct ClientFirstMessage<'a> {
    /// The GS2 header, which selects the channel binding.
    header: &'a str,
    bare: &'a str,
    nonce: &'a str,
}

impl<'a> ClientFirstMessage<'a> {
    /// Parses the body of a `SASLInitialResponse`: the mechanism, a length and the message.
    fn parse(body: &'a [u8], can_bind: bool) -> Option<Self> {
        let mechanism_len = body.iter().position(|byte| *byte == 0)?;
        let mechanism = &body[..mechanism_len];
        let message_start = mechanism_len + 1 + size_of::<u32>();
        let message = std::str::from_utf8(body.get(message_start..)?).ok()?;
        let (end, _) = message.match_indices(',').nth(1)?;
        let (header, bare) = message.split_at(end + 1);

        let expected_mechanism = match header.split(',').next()? {
            GS2_TLS_SERVER_END_POINT if can_bind => SCRAM_SHA_256_PLUS,
            "n" => SCRAM_SHA_256,
            // The client supports channel binding but saw no offer. If one was made, an attacker
            // has removed it.
            "y" if !can_bind => SCRAM_SHA_256,
            _ => return None,
        };
        if mechanism != expected_mechanism.as_bytes() {
            return None;
        }

        let nonce = bare.split(',').nth(1)?.strip_prefix("r=")?;
        Some(Self {
            header,
            bare,
            nonce,
        })
    }
}

/// A parsed `client-final-message` (RFC 5802, section 7).
struct ClientFinalMessage<'a> {
    without_proof: &'a str,
    /// The `c=` attribute.
    binding: &'a str,
    proof: [u8; 32],
}

impl<'a> ClientFinalMessage<'a> {
    /// Returns `None` if the message is malformed or does not repeat `nonce`, the `r=` attribute.
    fn parse(body: &'a [u8], nonce: &str) -> Option<Self> {
        let (without_proof, proof) = std::str::from_utf8(body).ok()?.rsplit_once(",p=")?;
        let (binding, rest) = without_proof.split_once(',')?;
        if rest != nonce {
            return None;
        }

        let proof = BASE64_STANDARD.decode(proof).ok()?.try_into().ok()?;
        Some(Self {
            without_proof,
            binding,
            proof,
        })
    }
}

pub(super) fn hmac_sha256(key: &[u8], text: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text);
    std::array::from_fn(|index| tag.as_ref()[index])
}

pub(super) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = digest::digest(&digest::SHA256, bytes);
    std::array::from_fn(|index| digest.as_ref()[index])
}

#[cfg(test)]
mod tests {
    use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    const CHANNEL_BINDING: &[u8] = &[7; 32];

    /// Runs an exchange with a client that uses this mechanism and channel binding.
    async fn run_exchange(
        mechanism: &str,
        binding: ChannelBinding,
    ) -> Result<(ScramProof, ScramSha256), ClientLoginError> {
        let (mut client_io, mut server_io) = duplex(4_096);
        let client = async {
            let mut scram = ScramSha256::new(b"wrn_a", binding);
            message::read(&mut client_io, 100).await.unwrap();
            let first = scram.message();
            let length = u32::try_from(first.len()).unwrap().to_be_bytes();
            let first = message::encode(b'p', &[mechanism.as_bytes(), &[0], &length, first]);
            client_io.write_all(&first).await.unwrap();
            let (_, answer) = message::read(&mut client_io, 200).await.ok()?;
            scram.update(&answer[4..]).unwrap();
            client_io
                .write_all(&message::encode(b'p', &[scram.message()]))
                .await
                .unwrap();
            Some(scram)
        };
        let server = async {
            let proof = request_scram_proof(&mut server_io, Some(CHANNEL_BINDING)).await;
            drop(server_io);
            proof
        };
        let (proof, client) = tokio::join!(server, client);
        proof.map(|proof| (proof.unwrap(), client.unwrap()))
    }

    #[tokio::test]
    async fn proof_matches_only_its_token_and_server_signature_verifies() {
        let verifier =
            ScramVerifier::parse(&ScramVerifier::from_token("wrn_a").to_base64()).unwrap();
        let bound = ChannelBinding::tls_server_end_point(CHANNEL_BINDING.to_vec());
        for (mechanism, binding) in [
            (SCRAM_SHA_256_PLUS, bound),
            (SCRAM_SHA_256, ChannelBinding::unsupported()),
        ] {
            let (proof, mut client) = run_exchange(mechanism, binding).await.unwrap();
            assert!(proof.verify(&ScramVerifier::from_token("wrn_b")).is_none());
            let answer = proof.verify(&verifier).unwrap();
            client.finish(&answer[9..]).unwrap();
        }
    }

    #[tokio::test]
    async fn wrong_or_downgraded_channel_binding_is_rejected() {
        let other = ChannelBinding::tls_server_end_point(vec![8; 32]);
        assert!(matches!(
            run_exchange(SCRAM_SHA_256_PLUS, other).await,
            Err(ClientLoginError::ChannelBindingMismatch)
        ));
        let downgraded = ChannelBinding::unrequested();
        assert!(matches!(
            run_exchange(SCRAM_SHA_256, downgraded).await,
            Err(ClientLoginError::ExpectedScram)
        ));
    }
}
