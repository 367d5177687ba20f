//! Flags that set display names, external IDs and labels, and that filter lists by them.

use std::collections::HashMap;

use anyhow::Context;
use clap::{ArgGroup, Args};

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct MetadataArgs {
    /// Name to show to users; an empty value removes it
    #[arg(long, value_name = "TEXT")]
    pub(super) display_name: Option<String>,
    /// ID of the object in your own system; an empty value removes it
    #[arg(long, value_name = "ID")]
    pub(super) external_id: Option<String>,
    /// Label to set (repeatable); KEY= removes it. These labels never affect routing
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
}

#[derive(Debug, Args)]
pub(crate) struct FilterArgs {
    /// Show only results whose name or display name contains this text
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    pub(super) search: String,
    /// Show only results with this external ID
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) external_id: Option<String>,
    /// Show only results with this label (repeatable)
    #[arg(long = "label", value_name = "KEY[=VALUE]")]
    pub(super) labels: Vec<String>,
}

impl MetadataArgs {
    pub(super) const IDS: [&'static str; 3] = ["display_name", "external_id", "labels"];

    /// Returns an argument group that requires at least one of these flags.
    pub(super) fn required_group() -> ArgGroup {
        ArgGroup::new("changes")
            .required(true)
            .multiple(true)
            .args(Self::IDS)
    }

    pub(super) fn labels(&self) -> HashMap<String, String> {
        self.labels.iter().cloned().collect()
    }
}

pub(super) fn parse_label(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = text.split_once('=').context("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
