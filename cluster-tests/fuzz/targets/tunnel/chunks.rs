//! Splits a fuzzer's input into the chunks that a decoder receives.

/// Returns the input's stream, both whole and split into chunks.
///
/// ```text
/// [count of lengths, modulo 8] [lengths, one byte each] [stream …]
/// ```
/// The lengths repeat in a cycle. A length of 255 takes all remaining bytes, and 0 yields an empty
/// chunk. If there is no nonzero length, the stream is one chunk.
pub(crate) fn split_into_chunks(input: &[u8]) -> (&[u8], Vec<&[u8]>) {
    let Some((count, rest)) = input.split_first() else {
        return (&[], vec![]);
    };
    let (lengths, stream) = rest.split_at(usize::from(count % 8).min(rest.len()));
    if lengths.iter().all(|length| *length == 0) {
        return (stream, vec![stream]);
    }
    let mut chunks = Vec::new();
    let mut rest = stream;
    for length in lengths.iter().cycle() {
        if rest.is_empty() {
            break;
        }
        let length = if *length == u8::MAX {
            rest.len()
        } else {
            usize::from(*length).min(rest.len())
        };
        let (chunk, after) = rest.split_at(length);
        chunks.push(chunk);
        rest = after;
    }
    (stream, chunks)
}
