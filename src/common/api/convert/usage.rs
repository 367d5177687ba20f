//! Encodes and decodes an agent's CPU, memory, file descriptor and disk usage.

use warren_core::status::host_usage::{HostUsage, UsageSample};

use super::{ConvertError, health_status_from_proto, health_status_to_proto};
use crate::{time, v1};

/// Sets the usage fields of `report`.
pub fn set_usage(report: &mut v1::SelfReport, usage: &HostUsage) {
    report.cpu = Some(usage_to_proto(&usage.cpu));
    report.memory = Some(usage_to_proto(&usage.memory));
    report.files = Some(usage_to_proto(&usage.files));
    report.disk = Some(usage_to_proto(&usage.disk));
}

pub fn usage_to_proto(reading: &UsageSample) -> v1::Usage {
    let UsageSample {
        used,
        limit,
        status,
        since_ms,
    } = *reading;
    let status = health_status_to_proto(status).into();
    v1::Usage {
        used,
        limit,
        status,
        since_time: time::from_millis(since_ms),
    }
}

/// Decodes the usage fields of `report`. A missing measurement counts as healthy.
///
/// # Errors
///
/// Fails if a status is unspecified or unknown.
pub fn usage_from_proto(report: &v1::SelfReport) -> Result<HostUsage, ConvertError> {
    Ok(HostUsage {
        cpu: sample_from_proto(report.cpu)?,
        memory: sample_from_proto(report.memory)?,
        files: sample_from_proto(report.files)?,
        disk: sample_from_proto(report.disk)?,
    })
}

fn sample_from_proto(usage: Option<v1::Usage>) -> Result<UsageSample, ConvertError> {
    let Some(v1::Usage {
        used,
        limit,
        status,
        since_time,
    }) = usage
    else {
        return Ok(UsageSample::default());
    };
    let status = health_status_from_proto(status)?;
    Ok(UsageSample {
        used,
        limit,
        status,
        since_ms: time::to_millis(since_time),
    })
}
