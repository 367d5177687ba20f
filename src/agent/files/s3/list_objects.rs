//! Serves `ListObjects` and `ListObjectsV2`.

use tokio_util::sync::CancellationToken;

use super::{
    S3Request, S3Result,
    error::S3Error,
    list::{self, ListEntry},
    metadata,
    xml::{self, XmlWriter},
    xml_response,
};
use crate::FolderFs;

pub(super) async fn list_objects(fs: &FolderFs, request: &S3Request) -> S3Result {
    if request.is_list_v2() {
        request.allow_only_parameters(&[
            "list-type",
            "prefix",
            "delimiter",
            "max-keys",
            "encoding-type",
            "continuation-token",
            "start-after",
            "fetch-owner",
        ])?;
    } else {
        request.allow_only_parameters(&[
            "prefix",
            "delimiter",
            "max-keys",
            "encoding-type",
            "marker",
        ])?;
    }

    let use_delimiter = match request.parameter("delimiter") {
        "" => false,
        "/" => true,
        other => {
            return Err(S3Error::not_implemented(format!(
                "delimiter `{other}` is not supported; use `/`"
            )));
        }
    };

    // Stop the blocking directory walk if the caller disconnects.
    let canceled = CancellationToken::new();
    let _cancel_on_drop = canceled.clone().drop_guard();
    let query = list::ListQuery {
        prefix: request.parameter("prefix").to_owned(),
        after: request.list_start()?,
        use_delimiter,
        max: request.page_size("max-keys")?,
        remove_abandoned: fs.writable,
        canceled,
    };

    let shared = fs.shared.clone();
    let (page, query) = fs
        .run_blocking_at(".".into(), move |dir, _| {
            Ok((list::list_page(dir, &shared.name_cache, &query), query))
        })
        .await?;

    Ok(xml_response(listing_xml(request, &query, &page?)))
}

/// Returns the `ListBucketResult` document for one page.
fn listing_xml(request: &S3Request, query: &list::ListQuery, page: &list::ListPage) -> String {
    let mut result = XmlWriter::new("ListBucketResult")
        .with_element("Name", &request.bucket)
        .with_element("Prefix", request.encode_key(&query.prefix));
    if query.use_delimiter {
        result.add_element("Delimiter", "/");
    }
    if request.wants_url_encoding() {
        result.add_element("EncodingType", "url");
    }
    result.add_element("MaxKeys", query.max);
    result.add_element("IsTruncated", page.is_truncated);

    let last = match page.entries.last() {
        Some(entry) if page.is_truncated => Some(entry.key()),
        _ => None,
    };
    if request.is_list_v2() {
        result.add_element("KeyCount", page.entries.len());
        let token = request.parameter("continuation-token");
        if !token.is_empty() {
            result.add_element("ContinuationToken", token);
        }
        if let Some(last) = last {
            result.add_element("NextContinuationToken", hex::encode(last));
        }
    } else {
        result.add_element("Marker", request.encode_key(&query.after));
        if let Some(last) = last {
            result.add_element("NextMarker", request.encode_key(last));
        }
    }

    for entry in &page.entries {
        let key = request.encode_key(entry.key());
        match entry {
            ListEntry::Object { info, .. } => result.add_nested("Contents", |file| {
                file.add_key("Key", &key);
                file.add_element("LastModified", xml::format_timestamp(info.modified));
                file.add_element("ETag", metadata::quoted_etag(info));
                file.add_element("Size", info.length);
                file.add_element("StorageClass", "STANDARD");
            }),
            ListEntry::CommonPrefix(_) => {
                result.add_nested("CommonPrefixes", |folder| folder.add_key("Prefix", &key))
            }
        }
    }

    result.finish()
}
