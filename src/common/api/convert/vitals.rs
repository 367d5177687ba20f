//! Encodes and decodes an agent's CPU, memory, file descriptor and disk usage.

use warren_core::vitals::{Reading, Vitals};

use super::{ConvertError, read_verdict, verdict};
use crate::{time, v1};

/// Sets the usage fields of `report`.
pub fn tell_vitals(report: &mut v1::SelfReport, vitals: &Vitals) {
    let told = |one: &Reading| Some(reading(one));
    (report.cpu, report.memory) = (told(&vitals.cpu), told(&vitals.memory));
    (report.files, report.disk) = (told(&vitals.files), told(&vitals.disk));
}

pub fn reading(reading: &Reading) -> v1::Usage {
    let Reading { used, limit, verdict: judged, since_ms } = *reading;
    v1::Usage { used, limit, status: verdict(judged).into(), since_time: time::from_millis(since_ms) }
}

/// Decodes the usage fields of `report`. A missing measurement counts as healthy.
///
/// # Errors
///
/// Fails if a status is unspecified or unknown.
pub fn read_vitals(report: &v1::SelfReport) -> Result<Vitals, ConvertError> {
    let read = |one: &Option<v1::Usage>| -> Result<Reading, ConvertError> {
        let Some(v1::Usage { used, limit, status, since_time }) = *one else {
            return Ok(Reading::default());
        };
        Ok(Reading { used, limit, verdict: read_verdict(status)?, since_ms: time::to_millis(since_time) })
    };
    Ok(Vitals {
        cpu: read(&report.cpu)?,
        memory: read(&report.memory)?,
        files: read(&report.files)?,
        disk: read(&report.disk)?,
    })
}
