//! The server side of SCRAM-SHA-256 (RFC 5802, RFC 7677), with which a client proves that it has a token
//! without sending it.
//!
//! All tokens share one salt. Salts protect against precomputed guesses, which are useless against 256 random
//! bits. The gateway's challenge is therefore the same for known and unknown users.

use std::num::NonZeroU32;

use aws_lc_rs::{constant_time, digest, hmac, pbkdf2, rand};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::{FrontError, auth::hear, message};

/// The user name prefix that selects SCRAM. The caller's name follows it.
pub const SCRAM_USER: &str = "scram.";

const SALT: &[u8; 16] = b"warren's callers";
/// PostgreSQL's default. Some clients refuse fewer iterations.
const ROUNDS: NonZeroU32 = NonZeroU32::new(4_096).unwrap();
const BOUND: &str = "SCRAM-SHA-256-PLUS";
const UNBOUND: &str = "SCRAM-SHA-256";
/// The GS2 flag of a client that uses `tls-server-end-point` channel binding (RFC 5929, section 4).
const BY_END_POINT: &str = "p=tls-server-end-point";

/// The stored keys that verify proofs for one token (RFC 5802, section 3). They do not reveal the token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verifier {
    /// The token's SHA-256.
    token_hash: [u8; 32],
    stored: [u8; 32],
    server: [u8; 32],
}

/// A client's proof that it has a token. A [`Verifier`] determines which token.
#[derive(Debug)]
pub struct Proof {
    /// The `AuthMessage`: the exchange so far, without the proof.
    said: String,
    proof: [u8; 32],
}

impl Verifier {
    /// Derives the verifier of a token, which takes about a millisecond.
    pub fn of(token: &str) -> Self {
        let mut salted = [0; 32];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ROUNDS, SALT, token.as_bytes(), &mut salted);
        let stored = hash(&sign(&salted, b"Client Key"));
        Self { token_hash: hash(token.as_bytes()), stored, server: sign(&salted, b"Server Key") }
    }

    /// Returns whether this verifier belongs to the token with this SHA-256 hash.
    pub fn is_of(&self, token_hash: &[u8; 32]) -> bool {
        self.token_hash == *token_hash
    }

    pub fn to_text(&self) -> String {
        BASE64_STANDARD.encode([self.token_hash, self.stored, self.server].concat())
    }

    pub fn parse(text: &str) -> Option<Self> {
        let bytes = BASE64_STANDARD.decode(text).ok()?;
        let (token_hash, rest) = bytes.split_first_chunk()?;
        let (stored, server) = rest.split_first_chunk()?;
        Some(Self { token_hash: *token_hash, stored: *stored, server: server.try_into().ok()? })
    }
}

impl Proof {
    /// Verifies the proof and returns the `AuthenticationSASLFinal` message, or `None` if the proof was made
    /// with another token.
    pub fn answer(&self, verifier: &Verifier) -> Option<Bytes> {
        let mut key = sign(&verifier.stored, self.said.as_bytes());
        key.iter_mut().zip(self.proof).for_each(|(byte, proof)| *byte ^= proof);
        constant_time::verify_slices_are_equal(&hash(&key), &verifier.stored).ok()?;
        let own = BASE64_STANDARD.encode(sign(&verifier.server, self.said.as_bytes()));
        Some(message::write(b'R', &[&12_u32.to_be_bytes(), b"v=", own.as_bytes()]))
    }
}

/// Runs a SCRAM exchange up to the client's proof. Returns `None` if the client disconnects instead.
///
/// `channel_binding` is the TLS connection's `tls-server-end-point` value. Without it, `SCRAM-SHA-256-PLUS`
/// is not offered.
///
/// # Errors
///
/// Fails on an I/O error, a malformed message or a channel binding mismatch.
pub async fn ask_proof(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    end_point: Option<&[u8]>,
) -> Result<Option<Proof>, FrontError> {
    let bound = if end_point.is_some() { [BOUND, "\0"].concat() } else { String::new() };
    say(stream, 10, &format!("{bound}{UNBOUND}\0\0")).await?;
    let Some(first) = hear(stream).await? else { return Ok(None) };
    let Opening { header, bare, nonce } =
        Opening::parse(&first, end_point.is_some()).ok_or(FrontError::NoProof)?;

    let mut own = [0; 18];
    rand::fill(&mut own).map_err(|_| FrontError::NoProof)?;
    let nonce = format!("r={nonce}{}", BASE64_STANDARD.encode(own));
    let answer = format!("{nonce},s={},i={ROUNDS}", BASE64_STANDARD.encode(SALT));
    say(stream, 11, &answer).await?;

    let Some(last) = hear(stream).await? else { return Ok(None) };
    let last = std::str::from_utf8(&last).map_err(|_| FrontError::NoProof)?;
    let (last, proof) = last.rsplit_once(",p=").ok_or(FrontError::NoProof)?;
    let (binding, rest) = last.split_once(',').ok_or(FrontError::NoProof)?;
    let proof = BASE64_STANDARD.decode(proof).ok().and_then(|proof| proof.try_into().ok());
    let proof = proof.filter(|_| rest == nonce).ok_or(FrontError::NoProof)?;
    let tied_to = end_point.filter(|_| header.starts_with(BY_END_POINT)).unwrap_or_default();
    if binding != format!("c={}", BASE64_STANDARD.encode([header.as_bytes(), tied_to].concat())) {
        return Err(FrontError::OtherEnd);
    }
    Ok(Some(Proof { said: format!("{bare},{answer},{last}"), proof }))
}

/// A parsed `client-first-message` (RFC 5802, section 7).
struct Opening<'a> {
    /// The GS2 header, which selects the channel binding.
    header: &'a str,
    bare: &'a str,
    nonce: &'a str,
}

impl<'a> Opening<'a> {
    /// Parses the body of a `SASLInitialResponse`: the mechanism, a length and the message.
    fn parse(body: &'a [u8], can_bind: bool) -> Option<Self> {
        let (way, rest) = body.split_at_checked(body.iter().position(|byte| *byte == 0)?)?;
        let message = std::str::from_utf8(rest.get(5..)?).ok()?;
        let (end, _) = message.match_indices(',').nth(1)?;
        let (header, bare) = message.split_at(end + 1);
        let wanted = match header.split(',').next()? {
            BY_END_POINT if can_bind => BOUND,
            "n" => UNBOUND,
            // The client supports channel binding but saw no offer. If one was made, an attacker has removed
            // it.
            "y" if !can_bind => UNBOUND,
            _ => return None,
        };
        let nonce = bare.split(',').nth(1)?.strip_prefix("r=")?;
        (way == wanted.as_bytes()).then_some(Self { header, bare, nonce })
    }
}

async fn say(stream: &mut (impl AsyncWrite + Unpin), kind: u32, text: &str) -> Result<(), FrontError> {
    stream.write_all(&message::write(b'R', &[&kind.to_be_bytes(), text.as_bytes()])).await?;
    Ok(stream.flush().await?)
}

fn sign(key: &[u8], text: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text);
    std::array::from_fn(|place| tag.as_ref()[place])
}

fn hash(bytes: &[u8]) -> [u8; 32] {
    let digest = digest::digest(&digest::SHA256, bytes);
    std::array::from_fn(|place| digest.as_ref()[place])
}

#[cfg(test)]
mod tests {
    use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};
    use tokio::io::duplex;

    use super::*;

    const END_POINT: &[u8] = &[7; 32];

    /// Runs an exchange with a client that uses this mechanism and channel binding.
    async fn prove(way: &str, binding: ChannelBinding) -> Result<(Proof, ScramSha256), FrontError> {
        let (mut near, mut far) = duplex(4_096);
        let client = async {
            let mut scram = ScramSha256::new(b"wrn_a", binding);
            message::read(&mut near, 100).await.unwrap();
            let first = scram.message();
            let length = u32::try_from(first.len()).unwrap().to_be_bytes();
            let first = message::write(b'p', &[way.as_bytes(), &[0], &length, first]);
            near.write_all(&first).await.unwrap();
            let (_, answer) = message::read(&mut near, 200).await.ok()?;
            scram.update(&answer[4..]).unwrap();
            near.write_all(&message::write(b'p', &[scram.message()])).await.unwrap();
            Some(scram)
        };
        let asking = async {
            let proof = ask_proof(&mut far, Some(END_POINT)).await;
            drop(far);
            proof
        };
        let (proof, client) = tokio::join!(asking, client);
        proof.map(|proof| (proof.unwrap(), client.unwrap()))
    }

    #[tokio::test]
    async fn a_proof_is_of_one_token_and_both_prove_themselves() {
        let verifier = Verifier::parse(&Verifier::of("wrn_a").to_text()).unwrap();
        let bound = ChannelBinding::tls_server_end_point(END_POINT.to_vec());
        for (way, binding) in [(BOUND, bound), (UNBOUND, ChannelBinding::unsupported())] {
            let (proof, mut client) = prove(way, binding).await.unwrap();
            assert!(proof.answer(&Verifier::of("wrn_b")).is_none());
            let answer = proof.answer(&verifier).unwrap();
            client.finish(&answer[9..]).unwrap();
        }
    }

    #[tokio::test]
    async fn a_proof_for_another_connection_is_worth_nothing() {
        let other = ChannelBinding::tls_server_end_point(vec![8; 32]);
        assert!(matches!(prove(BOUND, other).await, Err(FrontError::OtherEnd)));
        let unaware = ChannelBinding::unrequested();
        assert!(matches!(prove(UNBOUND, unaware).await, Err(FrontError::NoProof)));
    }
}
