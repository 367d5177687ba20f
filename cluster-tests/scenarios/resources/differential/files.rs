//! Runs generated file operations on a local directory, and on a folder over WebDAV and S3.
//! Compares each result and both directory trees, including modification times.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, DirBuilder, File},
    io,
    os::unix::{
        ffi::OsStrExt,
        fs::{DirBuilderExt, MetadataExt, symlink},
    },
    path::Path,
    time::{Duration, SystemTime},
};

use rand::{RngExt, rngs::StdRng};
use warren_testkit::Site;

use super::{DifferentialRun, pick};
use crate::resources::http_wire::{Content, WireClient, start_connect};

mod client;

use client::FolderClient;

const OPERATIONS_PER_CASE: usize = 40;
/// Generated modification times are earlier than this. Any later one is the time of a write, in
/// either tree.
const MAX_GENERATED_TIME_S: u64 = 1_600_000_000;
/// Marks the local directories that an S3 upload has created.
const IMPLICIT_DIR_MODE: u32 = 0o1700;
const NAME_PARTS: [&str; 26] = [
    "a",
    "B",
    " ",
    ".",
    "-",
    "%",
    "%2F",
    "+",
    "&",
    "#",
    "?",
    "\\",
    "\"",
    "'",
    "<",
    ">",
    ";",
    "=",
    ":",
    "*",
    "\t",
    "\n",
    "\u{1}",
    "\u{fc}",
    "\u{65e5}",
    "\u{1f600}",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    WebDav,
    S3,
    /// S3, with multipart uploads.
    S3Multipart,
    /// A process at the site.
    Local,
}

/// An operation on one path. Times are since 1970.
#[derive(Debug, Clone)]
enum FileOperation {
    Write(Content, Option<Duration>),
    /// Reads from an offset to the end.
    Read(usize),
    List,
    CreateDir,
    Delete,
    SetTime(Duration),
    Copy(String),
    Move(String),
}

/// The size and the generated modification time, in seconds, of each file. Directories have
/// neither.
type Listing = BTreeMap<String, Option<(u64, Option<u64>)>>;

#[derive(Debug, PartialEq, Eq)]
enum FileOutcome {
    Done,
    Failed,
    Content(Content),
    Listing(Listing),
    /// A response that is neither a success nor a refusal.
    Unexpected(String),
}

/// Starts a site with the writable folder `site/drop`.
pub(super) fn start_site_with_folder() -> Site {
    let mut site = Site::builder().start();
    let folder = site.path("drop");
    fs::create_dir(&folder).unwrap();
    let config = format!(
        "folders: {{drop: {{path: '{}', writable: true}}}}",
        folder.display()
    );
    let config = site.write_file("agent.yaml", &config);
    site.add_agent("agent", &["--config", &config]);
    site.wait_for_members(1);
    site.run_json(&[
        "resources",
        "create",
        "drop",
        "--group",
        "site",
        "--folder",
        "drop",
    ]);
    site
}

#[test]
fn file_operations_match_a_local_directory() {
    let site = start_site_with_folder();
    let folder = site.path("drop");
    let model = site.path("model");
    let (_connect, address) = start_connect(&site, "site/drop");
    let mut client = FolderClient::new(WireClient::new(address));

    let mut run = DifferentialRun::new("files", 6);
    compare_special_names(&mut run, &mut client, &folder);
    while run.next_case() {
        for root in [&folder, &model] {
            drop(fs::remove_dir_all(root.join("case")));
            fs::create_dir_all(root.join("case")).unwrap();
        }
        // With few names and times, operations collide and files change without changing size or
        // time.
        let names: [String; 3] = std::array::from_fn(|_| generate_name(&mut run.rng));
        let times: [Duration; 2] = std::array::from_fn(|_| {
            Duration::new(
                run.rng.random_range(1..MAX_GENERATED_TIME_S),
                run.rng.random_range(0..1_000_000_000),
            )
        });
        for _ in 0..OPERATIONS_PER_CASE {
            let (access, path, operation) =
                generate_operation(&mut run.rng, &names, &times, &model);
            let description = format!("{access:?} {path:?} {operation:?}");
            let is_write = matches!(operation, FileOperation::Write(..));
            let old_etag = is_write.then(|| client.etag(&path)).flatten();
            let expected = apply_locally(&mut run, &model, access, &path, &operation);
            let outcome = match access {
                Access::Local => apply_locally(&mut run, &folder, access, &path, &operation),
                _ => client.apply(access, &path, &operation),
            };
            let has_new_etag = !is_write || outcome != FileOutcome::Done || {
                let etag = client.etag(&path);
                etag != old_etag && (access == Access::Local || etag == client.written_etag)
            };
            let expected_tree = read_tree(&model, "case");
            let tree = read_tree(&folder, "case");
            run.compare(
                description,
                &(expected, true, &expected_tree),
                &(outcome, has_new_etag, &tree),
            );
            if expected_tree != tree {
                break;
            }
        }
    }
    run.finish();
}

fn compare_special_names(run: &mut DifferentialRun, client: &mut FolderClient, folder: &Path) {
    let special = folder.join("special");
    fs::create_dir(&special).unwrap();
    for name in ["\u{dc}".as_bytes(), b".warren-part-1", b"\xff"] {
        let file = File::create(special.join(OsStr::from_bytes(name))).unwrap();
        if name == "\u{dc}".as_bytes() {
            file.set_modified(SystemTime::UNIX_EPOCH - Duration::from_secs(9))
                .unwrap();
        }
    }
    symlink("\u{dc}", special.join("link")).unwrap();
    for access in [Access::WebDav, Access::S3] {
        run.excuse("files-hidden-entries");
        run.excuse("files-time-range");
        let mut expected = Listing::from([("\u{dc}".to_owned(), Some((0, Some(0))))]);
        match access {
            Access::WebDav => drop(expected.insert("\u{fffd}".to_owned(), Some((0, None)))),
            _ => run.excuse("files-s3-names"),
        }
        let listing = client.apply(access, "special", &FileOperation::List);
        run.compare(
            format!("{access:?} special names"),
            &FileOutcome::Listing(expected),
            &listing,
        );
        run.excuse("files-unicode-forms");
        let read = client.apply(access, "special/U\u{308}", &FileOperation::Read(0));
        run.compare(
            format!("{access:?} decomposed name"),
            &FileOutcome::Content(Content::default()),
            &read,
        );
    }
}

fn generate_name(rng: &mut StdRng) -> String {
    let name: String = (0..rng.random_range(1..5))
        .map(|_| pick(rng, &NAME_PARTS))
        .collect();
    if matches!(name.as_str(), "." | "..") {
        generate_name(rng)
    } else {
        name
    }
}

fn generate_operation(
    rng: &mut StdRng,
    names: &[String],
    times: &[Duration],
    model: &Path,
) -> (Access, String, FileOperation) {
    let [path, other]: [String; 2] = std::array::from_fn(|_| {
        let depth = pick(rng, &[1, 1, 2, 2, 3]);
        (0..depth).fold("case".to_owned(), |path, _| {
            format!("{path}/{}", pick(rng, names))
        })
    });
    let access = pick(
        rng,
        &[
            Access::WebDav,
            Access::WebDav,
            Access::S3,
            Access::S3Multipart,
        ],
    );
    let file_len = model
        .join(&path)
        .metadata()
        .ok()
        .filter(|file| file.is_file())
        .map(|file| file.len());
    let time = pick(rng, times);
    match rng.random_range(0..14) {
        0..5 => {
            let content = Content(vec![rng.random(); pick(rng, &[0, 10, 10, 10, 300_000])]);
            let access = if rng.random_bool(0.2) {
                Access::Local
            } else {
                access
            };
            (
                access,
                path,
                FileOperation::Write(content, rng.random_bool(0.7).then_some(time)),
            )
        }
        5 | 6 => (
            access,
            path,
            FileOperation::Read(pick(rng, &[0, file_len.unwrap_or(0) as usize / 2])),
        ),
        7 => {
            let mut dirs = Path::new(&path)
                .ancestors()
                .filter(|dir| model.join(dir).is_dir());
            (
                access,
                dirs.next().unwrap().to_str().unwrap().to_owned(),
                FileOperation::List,
            )
        }
        8 => (Access::WebDav, path, FileOperation::CreateDir),
        9 if file_len.is_some() => (access, path, FileOperation::SetTime(time)),
        9 | 10 => (access, path, FileOperation::Delete),
        11 | 12 if path != other => (access, path, FileOperation::Copy(other)),
        _ => (Access::WebDav, path, FileOperation::Move(other)),
    }
}

fn apply_locally(
    run: &mut DifferentialRun,
    root: &Path,
    access: Access,
    path: &str,
    operation: &FileOperation,
) -> FileOutcome {
    let path = root.join(path);
    let is_s3 = matches!(access, Access::S3 | Access::S3Multipart);
    let mut create_parents = |path: &Path| {
        let parent = path.parent().unwrap();
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(IMPLICIT_DIR_MODE);
        if is_s3 && !parent.exists() && builder.create(parent).is_ok() {
            run.excuse("files-s3-directories");
        }
    };
    let result = match operation {
        FileOperation::Write(content, time) => {
            create_parents(&path);
            fs::write(&path, &content.0)
                .and_then(|()| time.map_or(Ok(()), |time| set_time(&path, time)))
        }
        FileOperation::Read(start) => {
            let content = fs::read(path).map(|content| Content(content[*start..].to_vec()));
            return content.map_or(FileOutcome::Failed, FileOutcome::Content);
        }
        FileOperation::List => return FileOutcome::Listing(list(&path)),
        FileOperation::CreateDir => fs::create_dir(path),
        FileOperation::Delete if is_s3 && !path.is_file() => {
            run.excuse("files-s3-delete");
            Ok(())
        }
        FileOperation::Delete if is_s3 => {
            fs::remove_file(&path).map(|()| remove_implicit_parents(&path))
        }
        FileOperation::Delete => remove(&path),
        FileOperation::SetTime(time) => set_time(&path, *time),
        FileOperation::Copy(to) if is_s3 => {
            if !path.is_file() {
                return FileOutcome::Failed;
            }
            create_parents(&root.join(to));
            copy(&path, &root.join(to))
        }
        FileOperation::Copy(to) | FileOperation::Move(to) => {
            let to = root.join(to);
            if !path.exists() || to.starts_with(&path) || path.starts_with(&to) {
                return FileOutcome::Failed;
            }
            if to.is_dir() || to.exists() && path.is_dir() {
                run.excuse("files-overwrite");
                remove(&to).unwrap();
            }
            if matches!(operation, FileOperation::Copy(_)) {
                copy(&path, &to)
            } else {
                fs::rename(path, to)
            }
        }
    };
    result.map_or(FileOutcome::Failed, |()| FileOutcome::Done)
}

fn set_time(path: &Path, time: Duration) -> io::Result<()> {
    File::open(path)?.set_modified(SystemTime::UNIX_EPOCH + time)
}

fn remove(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    }
}

fn remove_implicit_parents(path: &Path) {
    for parent in path.ancestors().skip(1) {
        let is_implicit = parent.metadata().unwrap().mode() & 0o1777 == IMPLICIT_DIR_MODE;
        if !is_implicit || fs::remove_dir(parent).is_err() {
            break;
        }
    }
}

/// Copies like `cp -rp`.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_file() {
        fs::copy(from, to)?;
        return File::open(to)?.set_modified(from.metadata()?.modified()?);
    }
    fs::create_dir(to)?;
    list(from)
        .keys()
        .try_for_each(|name| copy(&from.join(name), &to.join(name)))
}

fn generated_time(path: &Path) -> Option<Duration> {
    let modified = path
        .metadata()
        .ok()?
        .modified()
        .ok()?
        .duration_since(SystemTime::UNIX_EPOCH)
        .ok();
    modified.filter(|time| time.as_secs() < MAX_GENERATED_TIME_S)
}

fn list(dir: &Path) -> Listing {
    let entries = fs::read_dir(dir).unwrap().map(|entry| {
        let (name, path) = entry
            .map(|entry| (entry.file_name().into_string().unwrap(), entry.path()))
            .unwrap();
        let file = path.metadata().ok().filter(|file| file.is_file());
        (
            name,
            file.map(|file| (file.len(), generated_time(&path).map(|time| time.as_secs()))),
        )
    });
    // The agent removes its temporary files in the background.
    entries
        .filter(|(name, _)| !name.starts_with(".warren-part-"))
        .collect()
}

/// Returns every entry below `dir`, with the content and the exact modification time of each file.
fn read_tree(root: &Path, dir: &str) -> BTreeMap<String, Option<(Content, Option<Duration>)>> {
    let mut tree = BTreeMap::new();
    for (name, file) in list(&root.join(dir)) {
        let name = format!("{dir}/{name}");
        if file.is_none() {
            tree.extend(read_tree(root, &name));
        }
        let path = root.join(&name);
        tree.insert(
            name,
            file.map(|_| (Content(fs::read(&path).unwrap()), generated_time(&path))),
        );
    }
    tree
}
