//! Encodes and decodes what a member reports about its Raft log.

use warren_core::group::epoch_grant::RaftReport;

use super::{ConvertError, string_or_empty, to_strings};
use crate::v1;

/// Maximum number of voters read from a report. No group has this many.
const MAX_VOTERS: usize = 16;

pub(super) fn raft_report_to_proto(report: &RaftReport) -> v1::RaftReport {
    v1::RaftReport {
        log_id: report.log_id,
        last_log_term: report.last_log_term,
        last_log_index: report.last_log_index,
        voters: to_strings(&report.voters),
        failed: report.failed,
        grant: string_or_empty(report.grant.as_ref()),
    }
}

/// Decodes a report, without verifying the signature of its grant.
///
/// # Errors
///
/// Fails if an agent ID or the grant is malformed.
pub(super) fn raft_report_from_proto(report: &v1::RaftReport) -> Result<RaftReport, ConvertError> {
    Ok(RaftReport {
        log_id: report.log_id,
        last_log_term: report.last_log_term,
        last_log_index: report.last_log_index,
        voters: report
            .voters
            .iter()
            .take(MAX_VOTERS)
            .map(|id| id.parse())
            .collect::<Result<_, _>>()?,
        failed: report.failed,
        grant: (!report.grant.is_empty())
            .then(|| report.grant.parse())
            .transpose()?,
    })
}
