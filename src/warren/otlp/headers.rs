//! Request headers for the collector. Their files are read for every request, so a rotated token takes effect
//! immediately.

use std::{error::Error, fs};

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use tonic::{
    Status,
    metadata::{AsciiMetadataKey, AsciiMetadataValue, MetadataMap},
};
use warren_core::trace::{Header, HeaderError};

pub(super) struct Headers(Vec<Header>);

/// Removes the header values that were sent from the collector's responses, before those are logged.
pub(super) struct Sent(Vec<String>);

impl Headers {
    pub(super) fn new(headers: Vec<Header>) -> Self {
        Self(headers)
    }

    /// Returns an error for each header whose value cannot be read. Export is paused while there are any.
    pub(super) fn missing(&self) -> impl Iterator<Item = HeaderError> {
        self.0.iter().filter_map(|header| header.value(|path| fs::read_to_string(path)).err())
    }

    /// Reads the header values and adds them to `metadata`. Fails if a value is unreadable or invalid.
    pub(super) fn put_on(&self, metadata: &mut MetadataMap) -> Result<Sent, HeaderError> {
        let mut sent = Vec::new();
        for header in &self.0 {
            let value = header.value(|path| fs::read_to_string(path))?;
            let unfit = || HeaderError::Text(header.name().to_owned());
            let name = AsciiMetadataKey::from_bytes(header.name().as_bytes()).map_err(|_| unfit())?;
            let mut text = AsciiMetadataValue::try_from(&value).map_err(|_| unfit())?;
            // Keeps the value out of debug output and out of the HPACK dynamic table.
            text.set_sensitive(true);
            metadata.insert(name, text);
            sent.push(value);
        }
        Ok(Sent(sent))
    }
}

impl Sent {
    /// Redacts an error from the collector. Transport errors cannot contain header values and are unchanged.
    pub(super) fn left_out_of(&self, status: Status) -> Status {
        match status.source() {
            Some(_) => status,
            None => Status::new(status.code(), self.left_out_of_text(status.message())),
        }
    }

    pub(super) fn left_out_of_answer(
        &self,
        mut answer: ExportTraceServiceResponse,
    ) -> ExportTraceServiceResponse {
        if let Some(partial) = &mut answer.partial_success {
            partial.error_message = self.left_out_of_text(&partial.error_message);
        }
        answer
    }

    /// Redacts each word separately, because a response may quote only the token from `Bearer TOKEN`.
    fn left_out_of_text(&self, text: &str) -> String {
        let words = self.0.iter().flat_map(|value| value.split(' ')).filter(|word| !word.is_empty());
        words.fold(text.to_owned(), |text, word| text.replace(word, "…"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_collector_quotes_is_left_out() {
        let mut metadata = MetadataMap::new();
        let headers = ["authorization=Bearer hush", "x-key=quiet"].map(|text| text.parse().unwrap());
        let sent = Headers::new(headers.to_vec()).put_on(&mut metadata).unwrap();
        assert_eq!(metadata.get("authorization").unwrap(), "Bearer hush");
        assert!(!format!("{metadata:?}").contains("hush"), "{metadata:?}");
        let told = sent.left_out_of(Status::unauthenticated("no `hush` and no `quiet` here"));
        assert_eq!((told.code(), told.message()), (tonic::Code::Unauthenticated, "no `…` and no `…` here"));
        let other = sent.left_out_of(Status::from_error("a quiet end".into()));
        assert!(other.source().is_some(), "a transport error keeps its source: {other:?}");
    }
}
