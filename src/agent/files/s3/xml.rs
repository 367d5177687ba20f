//! Writes and parses the XML documents of the S3 API.

use std::{collections::BTreeMap, time::SystemTime};

use jiff::Timestamp;
use warren_protocols::s3::escaped;
use xml::reader::{EventReader, XmlEvent};

use super::{super::webdav::has_definitions, error::Refused, request_body::Content, run};

/// Maximum size of a request document, in bytes.
const LENGTH_MAX: usize = 4 << 20;
/// Maximum nesting depth of a request document.
const DEPTH_MAX: usize = 8;
pub(super) const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";
const SPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// Builds a response document, without the XML declaration.
#[derive(Debug)]
pub(super) struct Document {
    text: String,
    root: &'static str,
}

impl Document {
    pub(super) fn new(root: &'static str) -> Self {
        Self { text: format!("<{root} xmlns=\"{SPACE}\">"), root }
    }

    pub(super) fn field(mut self, name: &str, value: impl ToString) -> Self {
        self.add(name, value);
        self
    }

    pub(super) fn add(&mut self, name: &str, value: impl ToString) {
        self.text.push_str(&format!("<{name}>{}</{name}>", escaped(&value.to_string())));
    }

    pub(super) fn group(&mut self, name: &str, write: impl FnOnce(&mut Self)) {
        self.text.push_str(&format!("<{name}>"));
        write(self);
        self.text.push_str(&format!("</{name}>"));
    }

    pub(super) fn end(self) -> String {
        format!("{}</{}>", self.text, self.root)
    }
}

/// Rounds up to whole seconds, the resolution of S3. Rounding down would make a file appear older than its
/// source.
pub(super) fn seconds(time: Option<SystemTime>) -> SystemTime {
    let since = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok()).unwrap_or_default();
    let whole = since.as_secs() + u64::from(since.subsec_nanos() > 0);
    SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(whole)
}

pub(super) fn time(time: Option<SystemTime>) -> String {
    let time = Timestamp::try_from(seconds(time)).unwrap_or_default();
    time.strftime("%Y-%m-%dT%H:%M:%S.000Z").to_string()
}

/// The text of an element's children, by name.
pub(super) type Record = BTreeMap<String, String>;

/// Reads and parses a request document. Returns a record for each child of the root that is called `name`,
/// and one for the root's own children.
pub(super) async fn read(content: Content, name: &'static str) -> Result<(Vec<Record>, Record), Refused> {
    let text = content.whole(LENGTH_MAX).await?;
    run(move || parse(&text, name)).await
}

fn parse(text: &[u8], name: &str) -> Result<(Vec<Record>, Record), Refused> {
    let malformed = |why: String| Refused::new(hyper::StatusCode::BAD_REQUEST, "MalformedXML", why);
    if has_definitions(text) {
        return Err(malformed("the XML body must be UTF-8 and must not contain a DOCTYPE".into()));
    }
    let (mut records, mut beside) = (Vec::new(), Record::new());
    let (mut path, mut value): (Vec<String>, String) = Default::default();
    for event in EventReader::new(text) {
        match event.map_err(|error| malformed(error.to_string()))? {
            XmlEvent::StartElement { name: found, .. } => {
                if path.len() == DEPTH_MAX {
                    return Err(malformed(format!(
                        "the XML body is nested more than {DEPTH_MAX} levels deep"
                    )));
                }
                path.push(found.local_name);
                value.clear();
                if path.len() == 2 && path[1] == name {
                    records.push(Record::new());
                }
            }
            XmlEvent::EndElement { .. } => {
                let ended = path.pop().unwrap_or_default();
                match (path.len(), records.last_mut()) {
                    (2, Some(record)) if path[1] == name => {
                        drop(record.insert(ended, std::mem::take(&mut value)))
                    }
                    (1, _) => drop(beside.insert(ended, std::mem::take(&mut value))),
                    _ => {}
                }
            }
            XmlEvent::Characters(text) | XmlEvent::CData(text) | XmlEvent::Whitespace(text) => {
                value.push_str(&text)
            }
            _ => {}
        }
    }
    Ok((records, beside))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_programs_send_is_read_to_the_letter() {
        let text = b"<?xml version=\"1.0\"?>\n<Delete xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\n <Object>\n  <Key> a&amp;b&#13;</Key>\n </Object><Object><Key> </Key><VersionId>x</VersionId></Object><Quiet>true</Quiet></Delete>";
        let (records, beside) = parse(text, "Object").unwrap();
        assert_eq!(records.iter().map(|record| &*record["Key"]).collect::<Vec<_>>(), [" a&b\r", " "]);
        assert_eq!(beside["Quiet"], "true");
        for wrong in ["<a><b></a>", &"<a>".repeat(DEPTH_MAX + 1)] {
            assert_eq!(parse(wrong.as_bytes(), "Object").unwrap_err().code, "MalformedXML");
        }
    }

    #[test]
    fn a_document_that_names_texts_of_its_own_is_not_read() {
        let text = "<!DOCTYPE a [<!ENTITY b 'c'>]><a><Object><Key>&b;</Key></Object></a>";
        let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for text in [text.as_bytes(), b"<!DOCTYPE a><a/>", &wide, &[b"\xff\xfe", &*wide].concat()] {
            let refused = parse(text, "Object").unwrap_err();
            assert!(refused.code == "MalformedXML" && refused.message.contains("DOCTYPE"), "{refused}");
        }
    }

    #[test]
    fn what_programs_read_is_escaped() {
        let mut document = Document::new("R").field("A", "<&>\"\r\u{1}ü");
        document.group("G", |group| group.add("B", 1));
        let text = document.end();
        assert!(text.ends_with("<A>&lt;&amp;&gt;&quot;&#13;ü</A><G><B>1</B></G></R>"), "{text}");
        let moment = SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(1_500);
        assert_eq!(time(Some(moment)), "1970-01-01T00:00:02.000Z");
    }
}
