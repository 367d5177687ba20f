//! Dry runs, with which a client such as the Terraform provider finds out whether a change would be
//! refused.
//!
//! A dry run is the real handler with a store that never commits, so it needs no second copy of any
//! rule. It always ends in an error: the one that the change would get, or else `dry_run`. No client
//! can therefore mistake it for a change.

use tonic::Request;
use warren_problem::Problem;
use warren_store::StoreError;

use crate::method_table::{MethodSpec, find_spec};

/// The query parameter of the REST API.
pub(crate) const PARAMETER: &str = "dry_run";
/// The gRPC metadata key, which also reaches a peer gateway.
pub(crate) const HEADER: &str = "warren-dry-run";

/// Returns the result of a dry run that has found nothing wrong.
pub(crate) fn passed() -> Problem {
    StoreError::DryRun.into()
}

/// Returns whether a gRPC request asks for a dry run. Fails if its method has none.
pub(crate) fn is_requested<T>(request: &Request<T>) -> Result<bool, Problem> {
    if !request.metadata().contains_key(HEADER) {
        return Ok(false);
    }

    match request.extensions().get::<MethodSpec>() {
        Some(spec) if spec.has_dry_run => Ok(true),
        _ => Err(Problem::invalid_field(
            PARAMETER,
            "not supported by this operation",
        )),
    }
}

/// Returns whether `query` asks `method` for a dry run, and the rest of it. An invalid value stays in
/// the query, where it is rejected like any unknown parameter.
pub(crate) fn take_from_query(method: &str, query: &str) -> (bool, String) {
    if !find_spec(method).is_some_and(|spec| spec.has_dry_run) {
        return (false, query.to_owned());
    }

    let mut is_dry_run = false;
    let mut rest = Vec::new();
    for pair in query.split('&') {
        match pair.split_once('=') {
            Some((PARAMETER, "true")) => is_dry_run = true,
            Some((PARAMETER, "false")) => {}
            _ => rest.push(pair),
        }
    }
    (is_dry_run, rest.join("&"))
}
