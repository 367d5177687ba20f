//! The steps of a record-layer script. Each starts with an opcode byte; see [`parse`].

use std::sync::LazyLock;

use crate::input::Input;

pub(super) const ALERT: u8 = 21;
pub(super) const HANDSHAKE: u8 = 22;
pub(super) const APPLICATION_DATA: u8 = 23;

/// Follows every script.
pub(super) const FINAL_STEPS: [Step<'static>; 2] = [
    Step::Record { content_type: APPLICATION_DATA, content: b"end", padding: 0 },
    Step::Record { content_type: ALERT, content: &[1, 0], padding: 0 },
];

/// The most bytes that the large steps of one script may generate.
const MAX_GENERATED_BYTES: usize = 80_000;
const MAX_STEPS: usize = 200;

pub(super) enum Step<'a> {
    /// The peer sends a correctly encrypted record.
    Record { content_type: u8, content: &'a [u8], padding: usize },
    /// The peer switches to its next key, whether or not it has sent a `KeyUpdate` message.
    RotateKey,
    /// The peer's next record is changed in transit: the byte at `offset`, or else its last byte, is XORed with `mask`.
    Corrupt { offset: usize, mask: u8 },
    /// The peer's last record arrives again.
    Replay,
    /// One of the peer's records is lost.
    Skip,
    /// Unencrypted bytes arrive.
    Inject(&'a [u8]),
    /// The tested end writes this many bytes.
    Write(usize),
}

/// Corruption starts at a record's length field.
const LENGTH_OFFSET: usize = 3;

pub(super) fn parse(mut input: Input<'_>) -> Vec<Step<'_>> {
    let (mut steps, mut budget) = (Vec::new(), MAX_GENERATED_BYTES);
    let mut spend = |wanted: usize| {
        let granted = wanted.min(budget);
        budget -= granted;
        granted
    };
    while !input.0.is_empty() && steps.len() < MAX_STEPS {
        match input.byte() % 9 {
            0 => {
                let (content_type, padding, length) = (input.byte(), input.byte().into(), input.byte());
                let content = input.take(length.into());
                // RFC 8446, section 5.1, forbids sending an empty handshake record. The tunnel's unit tests cover it.
                let inner = [content, &[content_type]].concat();
                if inner[0] != HANDSHAKE || inner[1..].iter().any(|byte| *byte != 0) {
                    steps.push(Step::Record { content_type, content, padding });
                }
            }
            1 => {
                // Slightly more than the largest valid record.
                let (length, padding) = (spend(input.u16_be() % 17_000), spend(input.u16_be() % 17_000));
                steps.push(Step::Record {
                    content_type: APPLICATION_DATA,
                    content: pattern(length),
                    padding,
                });
            }
            2 => {
                // A KeyUpdate message, with or without update_requested.
                let content = if input.byte() & 1 == 0 { &[24, 0, 0, 1, 0] } else { &[24, 0, 0, 1, 1] };
                steps
                    .extend([Step::Record { content_type: HANDSHAKE, content, padding: 0 }, Step::RotateKey]);
            }
            3 => steps.push(Step::RotateKey),
            4 => steps.push(Step::Corrupt {
                offset: LENGTH_OFFSET + usize::from(input.byte()),
                mask: input.byte(),
            }),
            5 => steps.push(Step::Replay),
            6 => steps.push(Step::Skip),
            7 => {
                let length = input.byte();
                steps.push(Step::Inject(input.take(length.into())));
            }
            _ => steps.push(Step::Write(spend(input.u16_be()))),
        }
    }
    steps
}

/// Plaintext of at most 65,535 bytes. It contains zeros, which must not be mistaken for padding.
pub(super) fn pattern(length: usize) -> &'static [u8] {
    static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| (0..=250).cycle().take(0xffff).collect());
    &PATTERN[..length]
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let record =
        |content_type: u8, content: &[u8]| [&[0, content_type, 3, content.len() as u8], content].concat();
    let (data, write) = (record(APPLICATION_DATA, b"data\0"), vec![8, 0x40, 1]);
    let largest = vec![1, 0x40, 0, 0, 0];
    let key_updates = [vec![2, 1], data.clone(), write.clone(), vec![2, 0], write, data.clone()].concat();
    let fragmented =
        [record(HANDSHAKE, &[24, 0]), record(HANDSHAKE, &[0, 1, 1]), vec![3], data.clone()].concat();
    let ticket = record(HANDSHAKE, &[4, 0, 0, 15, 0, 0, 1, 0, 0, 0, 0, 0, 1, 7, 0, 1, 9, 0, 0]);
    let harmless = [record(ALERT, &[1, 90]), record(APPLICATION_DATA, &[]), vec![4, 9, 0], data].concat();
    let mut seeds = vec![[&[0, 1, 5][..], &ticket].concat(), [&[0, 3, 5][..], &ticket].concat()];
    for (index, script) in [largest, key_updates, fragmented, harmless].iter().enumerate() {
        seeds.extend((0..4).map(|flags| [&[index as u8 + flags, flags, 20][..], script].concat()));
    }
    seeds
}
