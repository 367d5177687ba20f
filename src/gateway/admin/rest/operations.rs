//! The calls of the admin API and their REST paths, as `proto/admin.proto` has them.

use std::sync::LazyLock;

use axum::http::{Method, StatusCode, Uri};
use prost_reflect::{DescriptorPool, FileDescriptor, MessageDescriptor, MethodDescriptor};

/// Written by `proto/generate/write`.
pub(crate) const DESCRIPTORS: &[u8] = include_bytes!("admin.desc");
static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).unwrap_or_default());

/// Names of the HTTP methods in the protocol's rules.
const PATTERNS: [(&str, Method); 5] = [
    ("get", Method::GET),
    ("put", Method::PUT),
    ("post", Method::POST),
    ("delete", Method::DELETE),
    ("patch", Method::PATCH),
];

/// Fields that calls do not go without. The protocol has no word for it.
const NEEDED: [(&str, &[&str]); 13] = [
    ("Customers/Create", &["name"]),
    ("Groups/Create", &["name"]),
    ("Agents/SetAdminState", &["admin_state"]),
    ("Agents/SetWeight", &["weight"]),
    ("Agents/SetTier", &["tier"]),
    ("Resources/Create", &["name"]),
    ("Tokens/Create", &["group"]),
    ("Config/Set", &["document"]),
    ("Config/Rollback", &["revision"]),
    ("Users/Create", &["name", "role"]),
    ("Callers/Create", &["name", "allow"]),
    ("Callers/Update", &["allow"]),
    ("Secrets/Set", &["sealed_value"]),
];

/// One call, and the request that makes it.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    /// `Service/Method`.
    pub(crate) name: String,
    /// The first paragraph of the method's comment.
    pub(super) summary: String,
    /// The rest of the method's comment.
    pub(super) description: String,
    /// The service's comment.
    pub(super) service_description: String,
    pub(crate) verb: Method,
    /// Fields of the input stand in braces.
    pub(crate) path: String,
    /// The other fields come as a JSON body, otherwise as the query.
    pub(crate) takes_body: bool,
    /// Fields of the body that must be there.
    pub(crate) needed: &'static [&'static str],
    pub(crate) input: MessageDescriptor,
    pub(crate) output: MessageDescriptor,
    /// Where gRPC has it.
    pub(super) rpc: Uri,
}

pub(crate) fn all() -> Vec<Call> {
    let services: Vec<_> = POOL.services().collect();
    services.iter().flat_map(|service| service.methods()).filter_map(|method| Call::of(&method)).collect()
}

impl Call {
    fn of(method: &MethodDescriptor) -> Option<Self> {
        let options = method.options();
        let (_, rule) = options.extensions().find(|(option, _)| option.full_name() == "google.api.http")?;
        let text = |name| {
            let value = rule.as_message()?.get_field_by_name(name)?;
            value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
        };
        let (verb, path) = PATTERNS.into_iter().find_map(|(name, verb)| Some((verb, text(name)?)))?;
        let service = method.parent_service();
        let name = format!("{}/{}", service.name(), method.name());
        let needed = NEEDED.into_iter().find(|(call, _)| *call == name);
        let about = comment(&service.parent_file(), method.path());
        let (summary, description) = about.split_once("\n\n").unwrap_or((about.as_str(), ""));
        Some(Self {
            name,
            needed: needed.map_or(&[], |(_, needed)| needed),
            summary: summary.to_owned(),
            description: description.to_owned(),
            service_description: comment(&service.parent_file(), service.path()),
            verb,
            path,
            takes_body: text("body").is_some(),
            input: method.input(),
            output: method.output(),
            rpc: format!("/{}/{}", service.full_name(), method.name()).parse().ok()?,
        })
    }

    /// The status of an answer with a body.
    pub(super) fn success(&self) -> StatusCode {
        if self.name.ends_with("/Create") { StatusCode::CREATED } else { StatusCode::OK }
    }

    pub(crate) fn is_in_path(&self, field: &str) -> bool {
        self.path
            .split('/')
            .any(|part| part.strip_prefix('{').and_then(|p| p.strip_suffix('}')) == Some(field))
    }
}

/// The comment above a definition, with each paragraph on one line. `path` is the definition's descriptor path.
pub(super) fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let places = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let found = places.into_iter().find(|place| place.path == path);
    let words = found.and_then(|place| place.leading_comments.as_deref()).unwrap_or_default();
    let paragraphs =
        words.split("\n\n").map(|paragraph| paragraph.split_whitespace().collect::<Vec<_>>().join(" "));
    paragraphs.collect::<Vec<_>>().join("\n\n")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::methods::VERBS;

    #[test]
    fn every_call_has_a_path_of_its_own() {
        let calls = all();
        let names: BTreeSet<_> = calls.iter().map(|call| call.name.as_str()).collect();
        assert_eq!(names, VERBS.iter().map(|verb| verb.method).collect());
        let paths: BTreeSet<_> = calls.iter().map(|call| (call.verb.as_str(), &call.path)).collect();
        assert_eq!(paths.len(), calls.len());
        assert!(calls.iter().all(|call| axum::routing::MethodFilter::try_from(call.verb.clone()).is_ok()));
        let show = calls.iter().find(|call| call.name == "Resources/Get").unwrap();
        assert!(show.is_in_path("group") && show.is_in_path("name") && !show.is_in_path("resources"));
        for (name, needed) in NEEDED {
            let call = calls.iter().find(|call| call.name == name).unwrap();
            let is_known = |field: &&str| call.input.get_field_by_name(field).is_some();
            assert!(needed.iter().all(|field| is_known(field) && !call.is_in_path(field)), "{name}");
        }
        let revoke = calls.iter().find(|call| call.name == "Agents/Revoke").unwrap();
        assert_eq!((revoke.takes_body, revoke.verb.as_str()), (false, "DELETE"));
        assert!(
            revoke.summary == "Revoke an agent"
                && revoke.description.starts_with("Closes the agent's tunnels")
        );
    }
}
