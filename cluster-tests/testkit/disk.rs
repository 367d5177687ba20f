//! Simulates disks that are full, slow or broken.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, ErrorKind, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

use crate::{Place, Process, netns::Room};

/// A small tmpfs that is visible only to processes in its [`launch_env`](Self::place). Its contents survive
/// process restarts and are discarded on drop.
#[derive(Debug)]
pub struct SmallDisk {
    room: Room,
    folder: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk of `kib` KiB at `mount_point`, creating the directory. Requires root and mount
    /// namespaces.
    pub fn over(folder: &Path, kib: u32) -> Self {
        fs::create_dir_all(folder).expect("the test's directory can be written");
        let mount = format!("mount -t tmpfs -o size={kib}k,mode=700 disk '{}'", folder.display());
        Self { room: Room::new(&["--mount"], &mount), folder: folder.to_owned() }
    }

    /// Returns a launch environment whose processes see the disk.
    pub fn place(&self) -> Place {
        Place { prefix: self.room.prefix(&[("mount", "mnt")]), ..Place::default() }
    }

    /// Fills the disk completely.
    pub fn fill(&self) {
        let mut filler = File::create(self.filler()).expect("a file on the small disk");
        for piece in [64 << 10, 4 << 10, 1] {
            let piece = vec![0x55; piece];
            loop {
                match filler.write_all(&piece) {
                    Ok(()) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("the small disk cannot be filled: {error}"),
                }
            }
        }
    }

    /// Frees the space that [`fill`](Self::fill) took.
    pub fn free(&self) {
        fs::remove_file(self.filler()).expect("remove filler file");
    }

    /// The path of the file that fills the disk, as seen from outside the disk's namespace.
    fn filler(&self) -> PathBuf {
        let folder = self.folder.strip_prefix("/").expect("an absolute path");
        Path::new("/proc").join(self.room.id().to_string()).join("root").join(folder).join("filler")
    }
}

/// Injects a fault into every fsync of a process until dropped. Uses strace, which slows the process down.
#[derive(Debug)]
pub struct Syncs {
    tracer: Child,
}

impl Syncs {
    /// Delays each fsync by `delay`.
    pub fn delayed(process: &Process, by: Duration) -> Self {
        Self::tampered(process, &format!("delay_enter={}", by.as_micros()))
    }

    /// Makes each fsync fail with `EIO`.
    pub fn failing(process: &Process) -> Self {
        Self::tampered(process, "error=EIO")
    }

    fn tampered(process: &Process, how: &str) -> Self {
        let inject = format!("inject=fsync,fdatasync:{how}");
        let mut tracer = Command::new("strace");
        tracer.args(["-f", "-e", "trace=fsync,fdatasync", "-e", &inject, "-o", "/dev/null", "-p"]);
        tracer.arg(process.id().to_string()).stdin(Stdio::null()).stderr(Stdio::piped());
        let mut tracer = tracer.spawn().expect("strace is installed");
        let said = BufReader::new(tracer.stderr.take().expect("output is piped"));
        let attached = said.lines().map_while(Result::ok).any(|line| line.contains("attached"));
        assert!(attached, "strace cannot be attached");
        Self { tracer }
    }
}

impl Drop for Syncs {
    /// Sends SIGTERM, so that strace detaches from the process.
    fn drop(&mut self) {
        let id = i32::try_from(self.tracer.id()).ok().and_then(Pid::from_raw);
        if let Some(id) = id {
            let _ = kill_process(id, Signal::TERM);
        }
        let _ = self.tracer.wait();
    }
}
