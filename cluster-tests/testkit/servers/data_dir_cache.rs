//! Keeps the first data directory of a database server, because unpacking it takes a small fraction
//! of the time that the server needs to create one.

use std::{
    env,
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    process::Command,
};

/// Fills `data_dir` as `initialize` would. That runs only once for each build of `server`, for all
/// processes of a test binary.
pub(super) fn fill(data_dir: &Path, server: &Path, initialize: impl FnOnce()) {
    let mut key = DefaultHasher::new();
    let installed = fs::metadata(server).and_then(|metadata| metadata.modified());
    // The harness may have changed how it initializes the directory.
    let harness = [include_str!("postgres.rs"), include_str!("mariadb.rs")];
    (server, installed.expect("the server is installed"), harness).hash(&mut key);
    let executable = env::current_exe().expect("path of the test binary");
    let user = rustix::process::geteuid().as_raw();
    let archive = executable.with_file_name(format!("data-dir-{user}-{:x}.tar", key.finish()));

    let lock = File::create(archive.with_extension("lock"));
    let lock = lock.expect("the target directory can be written");
    lock.lock().expect("a file can be locked");
    if archive.exists() {
        drop(lock);
        return run_tar(&archive, data_dir, &["-xp"]);
    }
    initialize();
    // A test may be killed while it packs.
    let partial = archive.with_extension("partial");
    run_tar(&partial, data_dir, &["-c", "--sparse", "."]);
    fs::rename(partial, archive).expect("the target directory can be written");
}

fn run_tar(archive: &Path, dir: &Path, args: &[&str]) {
    let mut tar = Command::new("tar");
    tar.arg("-f").arg(archive).arg("-C").arg(dir).args(args);
    let output = tar.output().expect("tar runs");
    assert!(output.status.success(), "{output:?}");
}
