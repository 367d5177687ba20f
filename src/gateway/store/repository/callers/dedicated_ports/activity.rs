//! The record of when gateways have used the table of ports.

use super::VERSIONS_PER_SECOND;
use crate::{
    Keys, PortActivity, Records, Result, StoreError, clock::now_s, db::sql,
    repository::DedicatedPortRepository,
};

/// The setting that holds the [`PortActivity`], as three numbers.
const ACTIVITY_KEY: &str = "dedicated_port_activity";

impl DedicatedPortRepository<'_> {
    /// Returns the table's activity as of now, or `None` if no port was ever used. A pause of
    /// `max_gap_s` since the last [`Self::save_activity`] counts as a gap.
    pub async fn read_activity(self, max_gap_s: u64) -> Result<Option<PortActivity>> {
        let query = format!(
            "SELECT {} AS now_s, version, (SELECT value FROM settings WHERE key = $1) AS saved \
             FROM ports WHERE version IS NOT NULL ORDER BY version DESC LIMIT 1",
            self.db.unix_time_sql()
        );
        sql("read the activity of dedicated ports", query)
            .bind(ACTIVITY_KEY)
            .fetch_optional(self.db, |row| {
                let saved = row.get::<Option<String>>("saved")?;
                let now_s = row.number("now_s")?;
                let version = row.number("version")?;
                let last = last_activity(saved.as_deref(), version)?;
                Ok(last.advanced_to(now_s, version, max_gap_s))
            })
            .await
    }

    /// Saves a result of [`Self::read_activity`].
    pub async fn save_activity(self, activity: PortActivity) -> Result<()> {
        let value = activity.to_setting();
        let text = "INSERT INTO settings (key, value) VALUES ($1, $2) \
                    ON CONFLICT (key) DO UPDATE SET value = excluded.value";
        let save = sql("save the activity of dedicated ports", text)
            .bind(ACTIVITY_KEY)
            .bind(value.as_str());
        save.execute(self.db).await.map(drop)
    }
}

impl Records {
    /// Like [`DedicatedPortRepository::read_activity`]. `None` also if the record is corrupt.
    pub fn port_activity(&self, max_gap_s: u64) -> Option<PortActivity> {
        let ports = self.dedicated_ports(&Keys::All);
        let version = ports.iter().map(|record| record.version).max()?;
        let last = last_activity(self.setting(ACTIVITY_KEY), version).ok()?;
        Some(last.advanced_to(now_s(), version, max_gap_s))
    }
}

impl PortActivity {
    fn from_setting(text: &str) -> Option<Self> {
        let numbers: Vec<u64> = text
            .split(' ')
            .map_while(|number| number.parse().ok())
            .collect();
        let [active_s, resumed_s, version_before_gap] = numbers[..] else {
            return None;
        };
        Some(Self {
            active_s,
            resumed_s,
            version_before_gap,
        })
    }

    fn to_setting(self) -> String {
        format!(
            "{} {} {}",
            self.active_s, self.resumed_s, self.version_before_gap
        )
    }

    /// Returns the activity at `now_s`, when `version` is the latest of any port. A pause of at
    /// least `max_gap_s` counts as a gap.
    fn advanced_to(self, now_s: u64, version: u64, max_gap_s: u64) -> Self {
        if now_s.saturating_sub(self.active_s) < max_gap_s {
            return Self {
                active_s: now_s,
                ..self
            };
        }

        Self {
            active_s: now_s,
            resumed_s: now_s,
            version_before_gap: version,
        }
    }
}

/// Parses the `saved` activity. Until the first save, the latest `version` of any port tells when
/// the table was last used.
fn last_activity(saved: Option<&str>, version: u64) -> Result<PortActivity> {
    match saved {
        Some(text) => {
            PortActivity::from_setting(text).ok_or_else(|| StoreError::corrupt(ACTIVITY_KEY, text))
        }
        None => Ok(PortActivity {
            active_s: version / VERSIONS_PER_SECOND,
            ..PortActivity::default()
        }),
    }
}
