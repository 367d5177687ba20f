//! Secrets of a site, without their values.

use serde::Serialize;
use warren_wire::v1;

use super::Moment;
use crate::output::{Page, Row, View};

#[derive(Debug, Serialize)]
pub(crate) struct Secret {
    pub(crate) name: String,
    group: String,
    author: String,
    set: Moment,
    /// Fingerprint of the site key that opens it.
    sealed_for: String,
}

impl From<v1::Secret> for Secret {
    fn from(secret: v1::Secret) -> Self {
        let v1::Secret { name, group, author, set_s, sealed_for } = secret;
        Self { name, group, author, set: Moment::from_seconds(set_s), sealed_for }
    }
}

impl Row for Secret {
    const COLUMNS: &'static [&'static str] = &["SECRET", "GROUP", "UPDATED", "AUTHOR", "SITE KEY"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.group.clone(),
            self.set.ago(),
            self.author.clone(),
            self.sealed_for.clone(),
        ]
    }
}

impl View for Secret {
    fn page(&self, page: &mut Page) {
        page.field("secret", &self.name);
        page.field("group", &self.group);
        page.field("updated", self.set.full());
        page.field("author", &self.author);
        page.field("site key", &self.sealed_for);
    }
}
