//! A small deterministic PRNG (SplitMix64), seeded by the caller so that its decisions stay pure.

/// The SplitMix64 finalizer: changing one input bit changes about half of the output bits.
pub fn splitmix64(number: u64) -> u64 {
    let mut mixed = number;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// The generator's state, which is also its seed.
#[derive(Debug)]
pub struct SplitMix64(pub u64);

/// What SplitMix64 adds to its state at each step.
pub(crate) const SPLITMIX64_INCREMENT: u64 = 0x9e37_79b9_7f4a_7c15;

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(SPLITMIX64_INCREMENT);
        splitmix64(self.0)
    }

    /// Returns a uniform number in `[0, 1)`.
    pub fn next_unit_f64(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 53) as f64
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for end in (1..items.len()).rev() {
            items.swap(end, (self.next() % (end as u64 + 1)) as usize);
        }
    }

    /// Returns a random index, with probability proportional to each item's `share`.
    pub fn weighted_index<T>(&mut self, items: &[T], share: impl Fn(&T) -> f64) -> usize {
        let mut point = self.next_unit_f64() * items.iter().map(&share).sum::<f64>();
        for (index, item) in items.iter().enumerate() {
            point -= share(item);
            if point < 0.0 {
                return index;
            }
        }
        items.len().saturating_sub(1)
    }
}
