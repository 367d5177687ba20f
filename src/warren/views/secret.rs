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
    updated: Moment,
    /// Fingerprint of the site key that opens it.
    site_key_fingerprint: String,
}

impl From<v1::Secret> for Secret {
    fn from(secret: v1::Secret) -> Self {
        let v1::Secret { name, group, author, update_time, site_key_fingerprint } = secret;
        Self { name, group, author, updated: Moment::from(update_time), site_key_fingerprint }
    }
}

impl Row for Secret {
    const COLUMNS: &'static [&'static str] = &["SECRET", "GROUP", "UPDATED", "AUTHOR", "SITE KEY"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.group.clone(),
            self.updated.ago(),
            self.author.clone(),
            self.site_key_fingerprint.clone(),
        ]
    }
}

impl View for Secret {
    fn page(&self, page: &mut Page) {
        page.field("secret", &self.name);
        page.field("group", &self.group);
        page.field("updated", self.updated.full());
        page.field("author", &self.author);
        page.field("site key", &self.site_key_fingerprint);
    }
}
