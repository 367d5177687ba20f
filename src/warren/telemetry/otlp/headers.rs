//! Request headers for the collector. Their files are read for every request, so a rotated token
//! takes effect immediately.

use std::error::Error;

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use tonic::{
    Status,
    metadata::{AsciiMetadataKey, AsciiMetadataValue, MetadataMap},
};
use warren_core::trace::{OtlpHeader, OtlpHeaderError};
use warren_net::text_file;

pub(super) struct CollectorHeaders(Vec<OtlpHeader>);

/// Redacts the values of the configured request headers from the collector's responses, so that the
/// responses are safe to log.
pub(super) struct HeaderRedactor(Vec<String>);

impl CollectorHeaders {
    pub(super) fn new(headers: Vec<OtlpHeader>) -> Self {
        Self(headers)
    }

    /// Returns an error for each header whose value cannot be read. Export is paused while there
    /// are any.
    pub(super) fn read_errors(&self) -> impl Iterator<Item = OtlpHeaderError> {
        self.0
            .iter()
            .filter_map(|header| header.value(|path| text_file::read(path)).err())
    }

    /// Reads the header values and adds them to `metadata`. Fails if a value is unreadable or
    /// invalid.
    pub(super) fn insert_into(
        &self,
        metadata: &mut MetadataMap,
    ) -> Result<HeaderRedactor, OtlpHeaderError> {
        let mut sent = Vec::new();
        for header in &self.0 {
            let value = header.value(|path| text_file::read(path))?;
            let invalid = || OtlpHeaderError::InvalidValue(header.name().to_owned());
            let name =
                AsciiMetadataKey::from_bytes(header.name().as_bytes()).map_err(|_| invalid())?;
            let mut text = AsciiMetadataValue::try_from(&value).map_err(|_| invalid())?;
            // Keeps the value out of debug output and out of the HPACK dynamic table.
            text.set_sensitive(true);
            metadata.insert(name, text);
            sent.push(value);
        }
        Ok(HeaderRedactor(sent))
    }
}

impl HeaderRedactor {
    /// Redacts an error from the collector. Transport errors cannot contain header values and are
    /// unchanged.
    pub(super) fn redact_status(&self, status: Status) -> Status {
        match status.source() {
            Some(_) => status,
            None => Status::new(status.code(), self.redact(status.message())),
        }
    }

    pub(super) fn redact_response(
        &self,
        mut response: ExportTraceServiceResponse,
    ) -> ExportTraceServiceResponse {
        if let Some(partial) = &mut response.partial_success {
            partial.error_message = self.redact(&partial.error_message);
        }
        response
    }

    /// Replaces each word of each header value in `text`. Words are matched separately, because a
    /// response may quote only the token from `Bearer TOKEN`.
    fn redact(&self, text: &str) -> String {
        let words = self
            .0
            .iter()
            .flat_map(|value| value.split(' '))
            .filter(|word| !word.is_empty());
        words.fold(text.to_owned(), |text, word| text.replace(word, "…"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_values_are_redacted_from_errors() {
        let mut metadata = MetadataMap::new();
        let headers =
            ["authorization=Bearer hush", "x-key=quiet"].map(|text| text.parse().unwrap());
        let sent = CollectorHeaders::new(headers.to_vec())
            .insert_into(&mut metadata)
            .unwrap();
        assert_eq!(metadata.get("authorization").unwrap(), "Bearer hush");
        assert!(!format!("{metadata:?}").contains("hush"), "{metadata:?}");
        let redacted = sent.redact_status(Status::unauthenticated("no `hush` and no `quiet` here"));
        assert_eq!(
            (redacted.code(), redacted.message()),
            (tonic::Code::Unauthenticated, "no `…` and no `…` here")
        );
        let other = sent.redact_status(Status::from_error("a quiet end".into()));
        assert!(
            other.source().is_some(),
            "a transport error keeps its source: {other:?}"
        );
    }
}
