//! `warren doctor --bundle`: collects what a vendor's support needs from a site in one archive.
//!
//! Nothing is copied unless this file names it, and [`redact`] decides how much of it.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use flate2::{Compression, write::GzEncoder};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::{process::Command, task::spawn_blocking, time::timeout};
use warren_agent_config::AgentConfig;
use warren_agent_doctor::{DoctorReport, query_agent};
use warren_core::{release, settings::config_reader::ConfigError};
use warren_fs::path_owner::as_owner;
use warren_identity::permissions;
use warren_terminal::output::print_stderr;

mod redact;

/// The file name that stands for standard output.
pub(super) const STDOUT: &str = "-";
/// Timeout for collecting one part.
const PART_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of one part, in bytes.
const MAX_PART_BYTES: usize = 4 << 20;
const MAX_LISTED_FILES: usize = 1_000;
const JOURNAL_LINES: &str = "--lines=5000";

/// Returns what a part may contain of its source's text.
type PartFilter = fn(&str) -> String;

/// Each part's name, with its path at the running agent.
const AGENT_PARTS: [(&str, &str, PartFilter); 4] = [
    ("conditions.txt", "/readyz", redact::lines),
    ("status.json", "/group", redact::json_lines),
    ("metrics.txt", "/metrics", redact::lines),
    ("agent.log", "/log", redact::log),
];
const DATA_FILES: [(&str, PartFilter); 5] = [
    ("upgrade.json", redact::json_lines),
    ("agent.releases/state.json", redact::json_lines),
    ("audit.changes.jsonl", redact::json_lines),
    ("agent.crt", redact::certificates),
    ("ca-bundle.pem", redact::certificates),
];

/// The agent that a bundle describes.
pub(super) struct BundleSources<'a> {
    pub(super) report: &'a DoctorReport,
    pub(super) config: &'a Result<AgentConfig, ConfigError>,
    /// `None` if an invalid config leaves it unknown.
    pub(super) data_dir: Option<PathBuf>,
    /// The systemd unit of an installed agent.
    pub(super) unit: Option<&'a str>,
}

/// A file of the bundle, or the reason why it is missing.
struct BundlePart {
    name: &'static str,
    text: anyhow::Result<String>,
}

impl BundlePart {
    fn new(name: &'static str, text: anyhow::Result<String>) -> Self {
        Self { name, text }
    }
}

/// Writes the bundle to `path`, which must not exist, or to a new file in the working directory.
pub(super) async fn write(path: Option<PathBuf>, sources: BundleSources<'_>) -> anyhow::Result<()> {
    let now = Timestamp::now();
    let name = format!("warren-support-{}", now.strftime("%Y%m%dT%H%M%SZ"));
    let archive = pack(&name, now, collect(&sources).await)?;

    let path = path.unwrap_or_else(|| format!("{name}.tar.gz").into());
    if path == Path::new(STDOUT) {
        let mut stdout = io::stdout();
        let written = stdout.write_all(&archive).and_then(|()| stdout.flush());
        return written.context("failed to write the support bundle to stdout");
    }

    permissions::with_private_mode(OpenOptions::new().write(true).create_new(true))
        .open(&path)
        .and_then(|mut file| file.write_all(&archive))
        .with_context(|| format!("failed to write the support bundle `{}`", path.display()))?;
    print_stderr(format_args!(
        "Wrote the support bundle to {}",
        path.display()
    ));
    Ok(())
}

async fn collect(sources: &BundleSources<'_>) -> Vec<BundlePart> {
    let report = redact::json(json!(sources.report));
    let mut parts = vec![
        BundlePart::new("doctor.json", Ok(format!("{report:#}\n"))),
        match sources.config {
            Ok(config) => BundlePart::new("config.yaml", Ok(redact::config(config))),
            Err(error) => BundlePart::new("config-errors.txt", Ok(redact::config_errors(error))),
        },
    ];

    let journal = with_limits(read_journal(sources.unit)).await;
    parts.push(BundlePart::new("journal.log", journal));

    for (name, path, filter) in AGENT_PARTS {
        let text = with_limits(sources.query_agent(path)).await;
        parts.push(BundlePart::new(name, text.map(|text| filter(&text))));
    }

    let listing = with_limits(sources.read_data_dir(list_files)).await;
    parts.push(BundlePart::new("data-dir.txt", listing));
    for (name, filter) in DATA_FILES {
        let text = with_limits(sources.read_data_dir(move |dir| read_tail(&dir.join(name)))).await;
        parts.push(BundlePart::new(name, text.map(|text| filter(&text))));
    }

    parts
}

async fn with_limits(part: impl Future<Output = anyhow::Result<String>>) -> anyhow::Result<String> {
    let text = timeout(PART_TIMEOUT, part)
        .await
        .ok()
        .context("timed out")??;
    ensure!(
        text.len() <= MAX_PART_BYTES,
        "larger than {MAX_PART_BYTES} bytes"
    );
    Ok(text)
}

impl BundleSources<'_> {
    fn data_dir(&self) -> anyhow::Result<&Path> {
        let dir = self.data_dir.as_deref();
        dir.context("the data directory is unknown; pass --data-dir")
    }

    async fn query_agent(&self, path: &str) -> anyhow::Result<String> {
        // Another agent may have the metrics address, so use it only where there is no socket.
        let metrics = match &self.config {
            Ok(config) if !cfg!(target_os = "linux") => config.metrics,
            _ => None,
        };

        let response = query_agent(self.data_dir()?, metrics, path).await;
        let response = response.context("no response from the agent")?;
        let status = response.status.as_u16();
        ensure!(
            status == 200 || path == "/readyz",
            "the agent responded with status {status}"
        );
        Ok(response.body)
    }

    async fn read_data_dir(
        &self,
        read: impl FnOnce(&Path) -> io::Result<String> + Send + 'static,
    ) -> anyhow::Result<String> {
        let dir = self.data_dir()?.to_owned();
        Ok(spawn_blocking(move || as_owner(&dir, || read(&dir))).await??)
    }
}

async fn read_journal(unit: Option<&str>) -> anyhow::Result<String> {
    let unit = unit.context("the agent is not an installed systemd service")?;
    let output = Command::new("journalctl")
        .args([
            "--unit",
            unit,
            JOURNAL_LINES,
            "--output=short-iso",
            "--no-hostname",
        ])
        .kill_on_drop(true)
        .output()
        .await
        .context("failed to run journalctl")?;
    ensure!(
        output.status.success(),
        "journalctl failed ({})",
        output.status
    );
    Ok(redact::log(&String::from_utf8_lossy(&output.stdout)))
}

/// Returns the text of a file, or its last 2 MiB.
fn read_tail(path: &Path) -> io::Result<String> {
    const MAX_BYTES: u64 = 2 << 20;
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(MAX_BYTES);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn list_files(dir: &Path) -> io::Result<String> {
    let mut lines = Vec::new();
    for entry in fs::read_dir(dir)?.take(MAX_LISTED_FILES) {
        let entry = entry?;
        // The agent's temporary files come and go.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };

        let modified = Timestamp::try_from(metadata.modified()?).unwrap_or_default();
        let name = entry.file_name();
        let line = format!(
            "{:32} {:12} {modified:.0}",
            name.to_string_lossy(),
            metadata.len()
        );
        #[cfg(unix)]
        let line = {
            use std::os::unix::fs::MetadataExt;
            format!(
                "{line} {:06o} {}:{}",
                metadata.mode(),
                metadata.uid(),
                metadata.gid()
            )
        };
        lines.push(line + "\n");
    }

    lines.sort();
    Ok(lines.concat())
}

/// Returns a gzipped tar archive with the parts and a manifest, in the directory `dir`.
fn pack(dir: &str, now: Timestamp, parts: Vec<BundlePart>) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    let mut included = Vec::new();
    let mut missing = json!({});
    for BundlePart { name, text } in parts {
        match text {
            Ok(text) => {
                append_file(&mut archive, &format!("{dir}/{name}"), &text, now)?;
                included.push(name);
            }
            Err(error) => missing[name] = Value::from(format!("{error:#}")),
        }
    }

    let manifest = json!({
        "create_time": format!("{now:.0}"),
        "version": release::version(),
        "platform": release::own_platform(),
        "kernel": kernel_release(),
        "included": included,
        "missing": missing,
    });
    append_file(
        &mut archive,
        &format!("{dir}/manifest.json"),
        &format!("{manifest:#}\n"),
        now,
    )?;

    archive.into_inner()?.finish()
}

fn append_file(
    archive: &mut tar::Builder<impl Write>,
    path: &str,
    text: &str,
    modified: Timestamp,
) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o600);
    header.set_mtime(modified.as_second().unsigned_abs());
    archive.append_data(&mut header, path, text.as_bytes())
}

fn kernel_release() -> Option<String> {
    let text = fs::read_to_string("/proc/sys/kernel/osrelease").ok()?;
    Some(text.trim().to_owned())
}
