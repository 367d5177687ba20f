//! Canary secrets, and a detector that finds them in encoded, hashed or truncated form.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512, digest};
use base64::{Engine, prelude::BASE64_STANDARD};
use md4::Md4;
use md5::{Digest, Md5};
use rand::distr::{Alphanumeric, SampleString};

use super::cases::Content;

/// Half the length of a canary, in bytes. The detector matches each half separately.
const HALF_CANARY_LEN: usize = 12;
/// Offset of the private scalar in a PKCS#8 P-256 key.
const SCALAR_OFFSET: usize = 36;
/// The detector finds a digest that was truncated to this many bytes.
const DIGEST_PREFIX: usize = 8;

/// The unique value of one secret.
pub(super) struct Canary {
    pub(super) value: String,
    /// What a token endpoint issues in exchange for `value`.
    pub(super) access_token: String,
    /// The DER client certificate in `value`, if any.
    pub(super) certificate: Option<Vec<u8>>,
    /// The confidential part of `value`.
    marker: Vec<u8>,
}

impl Canary {
    /// `ca_pem` is the content of a CA bundle.
    pub(super) fn new(content: Content, ca_pem: &str) -> Self {
        let password = random_password();
        let access_token = random_password();
        if matches!(content, Content::Password | Content::Certificates) {
            let value = if content == Content::Password {
                password.clone()
            } else {
                format!("{password}\n{ca_pem}")
            };
            return Self {
                value,
                access_token,
                certificate: None,
                marker: password.into_bytes(),
            };
        }
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let params = rcgen::CertificateParams::new(["site".to_owned()]).unwrap();
        let certificate = params.self_signed(&pair).unwrap();
        let key = pair.serialize_pem();
        let value = if content == Content::KeyPair {
            certificate.pem() + &key
        } else {
            key.replace('\n', " ")
        };
        let marker = pair.serialize_der()[SCALAR_OFFSET..][..2 * HALF_CANARY_LEN].to_vec();
        Self {
            value,
            access_token,
            certificate: Some(certificate.der().to_vec()),
            marker,
        }
    }
}

/// Each half contains a character that percent-encoding changes.
fn random_password() -> String {
    let part = |length| Alphanumeric.sample_string(&mut rand::rng(), length);
    format!("{}+{}+{}", part(5), part(HALF_CANARY_LEN - 1), part(6))
}

/// A canary that the detector found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Match {
    /// Index of the canary.
    pub(super) secret: usize,
    pub(super) is_access_token: bool,
}

/// Searches for many canaries in one pass.
pub(super) struct Detector {
    /// Whether any pattern starts with these three bytes.
    prefixes: Vec<bool>,
    patterns: BTreeMap<usize, Vec<(Vec<u8>, Match)>>,
}

impl Detector {
    pub(super) fn new(canaries: &[Canary]) -> Self {
        let mut detector = Self {
            prefixes: vec![false; 1 << 24],
            patterns: BTreeMap::new(),
        };
        for (secret, canary) in canaries.iter().enumerate() {
            let token = canary.access_token.as_str();
            detector.add(
                &canary.marker,
                canary.value.trim_end(),
                Match {
                    secret,
                    is_access_token: false,
                },
            );
            detector.add(
                token.as_bytes(),
                token,
                Match {
                    secret,
                    is_access_token: true,
                },
            );
        }
        detector
    }

    /// Returns each canary that occurs in `bytes`, once.
    pub(super) fn find(&self, bytes: &[u8]) -> Vec<Match> {
        let mut found = Vec::new();
        for start in 0..bytes.len().saturating_sub(2) {
            let key = prefix_key(&bytes[start..]);
            if self.prefixes[key] {
                let candidates = self.patterns[&key].iter();
                found.extend(
                    candidates
                        .filter(|(pattern, _)| bytes[start..].starts_with(pattern))
                        .map(|hit| hit.1),
                );
            }
        }
        found.sort_unstable();
        found.dedup();
        found
    }

    fn add(&mut self, marker: &[u8], value: &str, found: Match) {
        let forms = marker
            .chunks(HALF_CANARY_LEN)
            .flat_map(wire_forms)
            .chain(digests(value.as_bytes()));
        for pattern in forms.flat_map(|form| text_forms(&form)) {
            self.prefixes[prefix_key(&pattern)] = true;
            self.patterns
                .entry(prefix_key(&pattern))
                .or_default()
                .push((pattern, found));
        }
    }
}

fn prefix_key(bytes: &[u8]) -> usize {
    (bytes[0] as usize) << 16 | (bytes[1] as usize) << 8 | bytes[2] as usize
}

/// How protocols carry `bytes`.
fn wire_forms(bytes: &[u8]) -> Vec<Vec<u8>> {
    let percent = |&byte: &u8| match byte.is_ascii_alphanumeric() {
        true => vec![byte],
        false => format!("%{byte:02X}").into_bytes(),
    };
    // MS-TDS, section 2.2.6.4.
    let tds: Vec<u8> = utf16(bytes)
        .iter()
        .map(|byte| byte.rotate_left(4) ^ 0xa5)
        .collect();
    let mut forms = vec![
        bytes.to_vec(),
        bytes.iter().flat_map(percent).collect(),
        utf16(bytes),
        tds,
    ];
    forms.extend(base64_forms(bytes));
    forms
}

/// How a message or a header might quote `bytes`.
fn text_forms(bytes: &[u8]) -> Vec<Vec<u8>> {
    let hex = hex(bytes);
    let decimal = format!("{bytes:?}").trim_matches(['[', ']']).to_owned();
    let texts = [
        hex.to_ascii_uppercase(),
        hex,
        decimal.replace(' ', ""),
        decimal,
    ];
    texts
        .map(String::into_bytes)
        .into_iter()
        .chain(base64_forms(bytes))
        .chain([bytes.to_vec()])
        .collect()
}

/// The part of a Base64 text that depends only on `bytes`, for each of the three alignments.
fn base64_forms(bytes: &[u8]) -> [Vec<u8>; 3] {
    [0, 1, 2].map(|skip| {
        let whole_groups = (bytes.len() - skip) / 3 * 3;
        BASE64_STANDARD
            .encode(&bytes[skip..][..whole_groups])
            .into_bytes()
    })
}

/// Unsalted digests, including those that MySQL and NTLM accept in place of the password.
fn digests(value: &[u8]) -> Vec<Vec<u8>> {
    let mut all = vec![
        Md5::digest(value).to_vec(),
        Md4::digest(utf16(value)).to_vec(),
    ];
    let algorithms: [&'static Algorithm; 3] = [&SHA1_FOR_LEGACY_USE_ONLY, &SHA256, &SHA512];
    for algorithm in algorithms {
        let once = digest(algorithm, value);
        all.extend([
            once.as_ref().to_vec(),
            digest(algorithm, once.as_ref()).as_ref().to_vec(),
        ]);
    }
    all.iter_mut()
        .for_each(|digest| digest.truncate(DIGEST_PREFIX));
    all
}

/// UTF-16LE of ASCII text.
pub(super) fn utf16(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().flat_map(|&byte| [byte, 0]).collect()
}

pub(super) fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits
        .map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)]))
        .collect()
}

#[test]
fn detector_finds_encoded_hashed_and_truncated_canaries() {
    let canaries = [Content::Password, Content::KeyPair, Content::FlattenedKey]
        .map(|content| Canary::new(content, ""));
    let detector = Detector::new(&canaries);
    let found = |text: &[u8]| {
        detector
            .find(text)
            .iter()
            .map(|found| found.secret)
            .collect::<Vec<_>>()
    };
    for (index, Canary { value, .. }) in canaries.iter().enumerate() {
        let value = value.trim_end();
        let mut leaks = vec![
            format!("error: {value}."),
            format!("{value:?}"),
            format!("{:?}", value.as_bytes()),
            hex(value.as_bytes()),
            hex(&Md5::digest(value)),
            hex(digest(&SHA256, value.as_bytes()).as_ref())[..16].to_owned(),
            BASE64_STANDARD.encode(digest(&SHA512, value.as_bytes())),
        ];
        leaks.extend(
            ["a:", "ab:", "abc:"].map(|user| BASE64_STANDARD.encode(format!("{user}{value}"))),
        );
        for leak in leaks {
            assert_eq!(found(leak.as_bytes()), [index], "{leak}");
        }
    }
    let password = &canaries[0].value;
    let wide: Vec<u8> = password.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(found(&wide), [0]);
    assert_eq!(found(&password.as_bytes()[..HALF_CANARY_LEN]), [0]);
    assert_eq!(
        found(
            BASE64_STANDARD
                .encode(format!("id:{}", password.replace('+', "%2B")))
                .as_bytes()
        ),
        [0]
    );
    assert_eq!(
        detector.find(canaries[1].access_token.as_bytes()),
        [Match {
            secret: 1,
            is_access_token: true
        }]
    );
    assert!(detector.find(random_password().as_bytes()).is_empty());
}
