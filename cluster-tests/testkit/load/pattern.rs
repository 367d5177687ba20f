//! Deterministic test data and pseudo-random numbers.

use std::{ops::Range, sync::OnceLock};

const BLOCK_LEN: usize = 4096;
const NOISE_LEN: usize = 64 << 10;
/// How far to search around a mismatch for the offset that the data came from, in bytes.
const SEARCH_RADIUS: u64 = 4 << 20;

/// A deterministic byte stream that can be generated and verified at any offset.
///
/// The stream consists of 4 KiB blocks. Each has a unique 8-byte marker, followed by noise that the
/// marker selects.
#[derive(Debug, Clone, Copy)]
pub struct BytePattern {
    seed: u64,
}

impl BytePattern {
    pub fn new(seed: u64) -> Self {
        Self { seed }
    }

    /// Fills `into` with the stream's bytes from `offset` on.
    pub fn fill(self, offset: u64, into: &mut [u8]) {
        for_each_block(offset, into.len(), |number, in_block, range| {
            into[range].copy_from_slice(&self.block(number)[in_block]);
        });
    }

    /// Verifies bytes that were received at `offset`.
    ///
    /// # Errors
    ///
    /// Describes the first mismatch.
    pub fn check(self, offset: u64, received: &[u8]) -> Result<(), String> {
        let mut mismatch = None;
        for_each_block(offset, received.len(), |number, in_block, range| {
            if mismatch.is_none() && self.block(number)[in_block] != received[range.clone()] {
                mismatch = Some(range);
            }
        });
        mismatch.map_or(Ok(()), |range| {
            Err(self.describe_mismatch(offset, range, received))
        })
    }

    fn block(self, number: u64) -> [u8; BLOCK_LEN] {
        let marker = splitmix64(splitmix64(self.seed).wrapping_add(number));
        let start = (marker % (NOISE_LEN - BLOCK_LEN) as u64) as usize;
        let mut block = [0; BLOCK_LEN];
        block.copy_from_slice(&noise_table()[start..start + BLOCK_LEN]);
        block[..8].copy_from_slice(&marker.to_be_bytes());
        block
    }

    fn byte_at(self, offset: u64) -> u8 {
        let mut byte = [0];
        self.fill(offset, &mut byte);
        byte[0]
    }

    /// Describes the first mismatch, including the offset that the data came from if it is nearby.
    fn describe_mismatch(self, offset: u64, range: Range<usize>, received: &[u8]) -> String {
        let differs = |index: &usize| received[*index] != self.byte_at(offset + *index as u64);
        let first = range.clone().find(differs).unwrap_or(range.start);
        let at = offset + first as u64;
        let found = &received[first..received.len().min(first + 32)];
        let mut window_bytes = vec![0; (2 * SEARCH_RADIUS) as usize];
        let start = at.saturating_sub(SEARCH_RADIUS);
        self.fill(start, &mut window_bytes);
        let origin = window_bytes
            .windows(found.len())
            .position(|window| found.len() >= 16 && window == found);
        match origin {
            Some(origin) => {
                format!(
                    "data mismatch at byte {at}: found data from offset {}",
                    start + origin as u64
                )
            }
            None => format!("data mismatch at byte {at}: found unknown data {found:02x?}"),
        }
    }
}

/// A seeded pseudo-random number generator. Not cryptographically secure.
#[derive(Debug)]
pub struct SeededRng(u64);

impl SeededRng {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(1);
        splitmix64(self.0)
    }

    /// Returns a number in `[0, 1)`.
    pub fn fraction(&mut self) -> f64 {
        self.below(1 << 32) as f64 / (1_u64 << 32) as f64
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound.max(1)
    }
}

/// The SplitMix64 mixing function.
pub(super) fn splitmix64(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

fn noise_table() -> &'static [u8] {
    static TABLE: OnceLock<Vec<u8>> = OnceLock::new();
    TABLE.get_or_init(|| {
        (0..NOISE_LEN as u64 / 8)
            .flat_map(|word| splitmix64(word).to_be_bytes())
            .collect()
    })
}

/// Splits `length` bytes at `offset` along block boundaries. Calls `visit` with each block's
/// number, the range within the block, and the range within the bytes.
fn for_each_block(
    offset: u64,
    length: usize,
    mut visit: impl FnMut(u64, Range<usize>, Range<usize>),
) {
    let mut done = 0;
    while done < length {
        let at = offset + done as u64;
        let in_block = (at % BLOCK_LEN as u64) as usize;
        let count = (BLOCK_LEN - in_block).min(length - done);
        visit(
            at / BLOCK_LEN as u64,
            in_block..in_block + count,
            done..done + count,
        );
        done += count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_is_independent_of_chunking_and_detects_corruption() {
        let bytes = BytePattern::new(7);
        let mut whole = vec![0; 20_000];
        bytes.fill(0, &mut whole);
        for (start, end) in [(0, 1), (4_090, 4_100), (1, 20_000), (8_191, 12_289)] {
            let mut part = vec![0; end - start];
            bytes.fill(start as u64, &mut part);
            assert_eq!(part, whole[start..end]);
            bytes.check(start as u64, &whole[start..end]).unwrap();
        }
        assert_eq!(
            bytes.check(5_000, &whole[5_001..9_000]).unwrap_err(),
            "data mismatch at byte 5000: found data from offset 5001"
        );
        let repeated = [&whole[..6_000], &whole[4_000..8_000]].concat();
        assert_eq!(
            bytes.check(0, &repeated).unwrap_err(),
            "data mismatch at byte 6000: found data from offset 4000"
        );
        let other = BytePattern::new(8).check(0, &whole).unwrap_err();
        assert!(other.contains("unknown data"), "{other}");
    }
}
