//! What came of the members' tries of a resource.

use std::time::Duration;

use serde::Serialize;
use warren_wire::v1;

use crate::output::Row;

#[derive(Debug, Serialize)]
pub(crate) struct Trial {
    member: String,
    name: String,
    result: String,
    detail: String,
    took_us: u64,
}

impl Trial {
    /// The member has no tunnel to the gateway that was asked.
    pub(crate) fn is_unasked(&self) -> bool {
        self.result == "no_tunnel"
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.result == "ok"
    }
}

impl From<v1::Trial> for Trial {
    fn from(trial: v1::Trial) -> Self {
        let v1::Trial { member, member_name: name, result, detail, took_us } = trial;
        Self { member, name, result, detail, took_us }
    }
}

impl Row for Trial {
    const COLUMNS: &'static [&'static str] = &["AGENT", "RESULT", "DURATION", "DETAIL"];

    fn cells(&self) -> Vec<String> {
        let took = format!("{:.1?}", Duration::from_micros(self.took_us));
        vec![self.name.clone(), self.result.clone(), took, self.detail.clone()]
    }
}
