//! Writes and parses the XML documents of the S3 API.

use std::{collections::BTreeMap, time::SystemTime};

use jiff::Timestamp;
use warren_protocols::s3::escape_xml;
use xml::reader::{EventReader, XmlEvent};

use super::{error::S3Error, request_body::S3Body, run_blocking};
use crate::doctype::may_have_doctype;

/// Maximum size of a request document, in bytes.
const MAX_DOCUMENT_SIZE: usize = 4 << 20;
/// Maximum nesting depth of a request document.
const MAX_DEPTH: usize = 8;
/// Maximum size of the namespaces in scope, in bytes. The parser copies them for each element.
const MAX_NAMESPACE_BYTES: usize = 1 << 10;
pub(super) const XML_DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// Builds a response document, without the XML declaration.
#[derive(Debug)]
pub(super) struct XmlWriter {
    text: String,
    root: &'static str,
}

impl XmlWriter {
    pub(super) fn new(root: &'static str) -> Self {
        Self {
            text: format!("<{root} xmlns=\"{NAMESPACE}\">"),
            root,
        }
    }

    pub(super) fn with_element(mut self, name: &str, value: impl ToString) -> Self {
        self.add_element(name, value);
        self
    }

    pub(super) fn add_element(&mut self, name: &str, value: impl ToString) {
        self.text.push_str(&format!(
            "<{name}>{}</{name}>",
            escape_xml(&value.to_string())
        ));
    }

    /// Adds an object key without dropping the characters that XML 1.0 does not allow. As with
    /// Amazon S3, a strict parser then fails, and its client must ask for `encoding-type=url`.
    pub(super) fn add_key(&mut self, name: &str, key: &str) {
        self.text.push_str(&format!("<{name}>"));
        for character in key.chars() {
            let escaped = escape_xml(character.encode_utf8(&mut [0; 4]));
            if escaped.is_empty() {
                self.text.push_str(&format!("&#{};", u32::from(character)));
            } else {
                self.text.push_str(&escaped);
            }
        }
        self.text.push_str(&format!("</{name}>"));
    }

    pub(super) fn add_nested(&mut self, name: &str, write: impl FnOnce(&mut Self)) {
        self.text.push_str(&format!("<{name}>"));
        write(self);
        self.text.push_str(&format!("</{name}>"));
    }

    pub(super) fn finish(self) -> String {
        format!("{}</{}>", self.text, self.root)
    }
}

/// Formats a time in whole seconds, rounded down as in `Last-Modified`. Rounding up would hide a
/// change that follows within the same second from clients that compare times.
pub(super) fn format_timestamp(time: Option<SystemTime>) -> String {
    let time = time
        .and_then(|time| Timestamp::try_from(time).ok())
        .unwrap_or_default();
    time.strftime("%Y-%m-%dT%H:%M:%S.000Z").to_string()
}

/// The text of an element's children, by name.
pub(super) type XmlRecord = BTreeMap<String, String>;

/// Reads and parses an XML request body. Returns one record for each `name` element under the root,
/// and one record for the root element itself.
pub(super) async fn read_xml_records(
    body: S3Body,
    name: &'static str,
) -> Result<(Vec<XmlRecord>, XmlRecord), S3Error> {
    let text = body.read_to_end(MAX_DOCUMENT_SIZE).await?;
    run_blocking(move || parse_records(&text, name)).await
}

fn parse_records(text: &[u8], name: &str) -> Result<(Vec<XmlRecord>, XmlRecord), S3Error> {
    if may_have_doctype(text) {
        return Err(malformed(
            "the XML body must be UTF-8 and must not contain a DOCTYPE".into(),
        ));
    }

    let mut records = Vec::new();
    let mut top_level = XmlRecord::new();
    let mut path: Vec<String> = Vec::new();
    let mut value = String::new();
    for event in EventReader::new(text) {
        match event.map_err(|error| malformed(error.to_string()))? {
            XmlEvent::StartElement {
                name: element,
                namespace,
                ..
            } => {
                if path.len() == MAX_DEPTH {
                    return Err(malformed(format!(
                        "the XML body is nested more than {MAX_DEPTH} levels deep"
                    )));
                }

                let sizes = namespace
                    .iter()
                    .map(|(prefix, uri)| prefix.len() + uri.len());
                if sizes.sum::<usize>() > MAX_NAMESPACE_BYTES {
                    return Err(malformed("the XML body's namespaces are too long".into()));
                }

                path.push(element.local_name);
                value.clear();
                if path.len() == 2 && path[1] == name {
                    records.push(XmlRecord::new());
                }
            }
            XmlEvent::EndElement { .. } => {
                let ended = path.pop().unwrap_or_default();
                match (path.len(), records.last_mut()) {
                    (2, Some(record)) if path[1] == name => {
                        drop(record.insert(ended, std::mem::take(&mut value)))
                    }
                    (1, _) => drop(top_level.insert(ended, std::mem::take(&mut value))),
                    _ => {}
                }
            }
            XmlEvent::Characters(text) | XmlEvent::CData(text) | XmlEvent::Whitespace(text) => {
                value.push_str(&text)
            }
            _ => {}
        }
    }

    Ok((records, top_level))
}

fn malformed(reason: String) -> S3Error {
    S3Error::bad_request("MalformedXML", reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parser_preserves_whitespace_and_decodes_entities() {
        let text = b"<?xml version=\"1.0\"?>\n<Delete xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\n <Object>\n  <Key> a&amp;b&#13;</Key>\n </Object><Object><Key> </Key><VersionId>x</VersionId></Object><Quiet>true</Quiet></Delete>";
        let (records, top_level) = parse_records(text, "Object").unwrap();
        assert_eq!(
            records
                .iter()
                .map(|record| &*record["Key"])
                .collect::<Vec<_>>(),
            [" a&b\r", " "]
        );
        assert_eq!(top_level["Quiet"], "true");
        let long_namespace = format!("<a xmlns='{}'/>", "n".repeat(MAX_NAMESPACE_BYTES));
        for wrong in ["<a><b></a>", &"<a>".repeat(MAX_DEPTH + 1), &long_namespace] {
            assert_eq!(
                parse_records(wrong.as_bytes(), "Object").unwrap_err().code,
                "MalformedXML"
            );
        }
    }

    #[test]
    fn document_with_doctype_is_rejected() {
        let text = "<!DOCTYPE a [<!ENTITY b 'c'>]><a><Object><Key>&b;</Key></Object></a>";
        let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for text in [
            text.as_bytes(),
            b"<!DOCTYPE a><a/>",
            &wide,
            &[b"\xff\xfe", &*wide].concat(),
        ] {
            let s3_error = parse_records(text, "Object").unwrap_err();
            assert!(
                s3_error.code == "MalformedXML" && s3_error.message.contains("DOCTYPE"),
                "{s3_error}"
            );
        }
    }

    #[test]
    fn writer_escapes_text_and_rounds_times_down() {
        let mut document = XmlWriter::new("R").with_element("A", "<&>\"\r\u{1}ü");
        document.add_nested("G", |group| group.add_element("B", 1));
        let text = document.finish();
        assert!(
            text.ends_with("<A>&lt;&amp;&gt;&quot;&#13;ü</A><G><B>1</B></G></R>"),
            "{text}"
        );
        let mut document = XmlWriter::new("R");
        document.add_key("K", "<\u{1}");
        assert!(document.finish().ends_with("<K>&lt;&#1;</K></R>"));
        let moment = SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(1_500);
        assert_eq!(format_timestamp(Some(moment)), "1970-01-01T00:00:01.000Z");
    }
}
