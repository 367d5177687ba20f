//! Holds the data of a session that arrived on one connection ahead of earlier data on another.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};

use super::ChunkQueue;

#[derive(Debug, Default)]
pub(super) struct ReorderBuffer {
    /// Contiguous runs of bytes by stream offset. They never overlap.
    runs: BTreeMap<u64, ChunkQueue>,
    len: usize,
    /// The offset of a fin that arrived before the last data.
    pub(super) fin: Option<u64>,
}

impl ReorderBuffer {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn run_count(&self) -> usize {
        self.runs.len()
    }

    /// The offset after the last buffered byte, or 0 if there is none.
    pub(super) fn end(&self) -> u64 {
        self.runs
            .last_key_value()
            .map_or(0, |(start, run)| start + run.len() as u64)
    }

    /// Stores the bytes that are not buffered yet.
    pub(super) fn insert(&mut self, mut offset: u64, mut bytes: Bytes) {
        while !bytes.is_empty() {
            let previous = self
                .runs
                .range(..=offset)
                .next_back()
                .map(|(start, run)| (*start, start + run.len() as u64));
            let start = match previous {
                Some((_, end)) if end > offset => {
                    let count = (end - offset).min(bytes.len() as u64);
                    bytes.advance(count as usize);
                    offset += count;
                    continue;
                }
                Some((start, end)) if end == offset => start,
                _ => offset,
            };

            let gap = self
                .runs
                .range(offset..)
                .next()
                .map_or(u64::MAX, |(next, _)| next - offset);
            let piece = bytes.split_to(gap.min(bytes.len() as u64) as usize);
            offset += piece.len() as u64;
            self.len += piece.len();
            self.runs.entry(start).or_default().push(piece);
        }
    }

    /// Removes and returns the run that starts at `offset`.
    pub(super) fn take_run(&mut self, offset: u64) -> Option<ChunkQueue> {
        let run = self.runs.remove(&offset)?;
        self.len -= run.len();
        Some(run)
    }
}
