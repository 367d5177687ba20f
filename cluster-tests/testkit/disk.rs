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

/// A small disk in memory. Only processes in its [`place`](Self::place) see it. Its content survives these
/// processes, but not this value.
#[derive(Debug)]
pub struct SmallDisk {
    room: Room,
    folder: PathBuf,
}

impl SmallDisk {
    /// Mounts the disk over `folder`, which is created. Needs root and a mount namespace.
    pub fn over(folder: &Path, kib: u32) -> Self {
        fs::create_dir_all(folder).expect("the test's directory can be written");
        let mount = format!("mount -t tmpfs -o size={kib}k,mode=700 disk '{}'", folder.display());
        Self { room: Room::new(&["--mount"], &mount), folder: folder.to_owned() }
    }

    /// The place for processes that see the disk.
    pub fn place(&self) -> Place {
        Place { prefix: self.room.prefix(&[("mount", "mnt")]), ..Place::default() }
    }

    /// Fills the disk to the last byte.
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
        fs::remove_file(self.filler()).expect("it was filled");
    }

    /// The path of the file that fills the disk, as seen from outside the disk's namespace.
    fn filler(&self) -> PathBuf {
        let folder = self.folder.strip_prefix("/").expect("an absolute path");
        Path::new("/proc").join(self.room.id().to_string()).join("root").join(folder).join("filler")
    }
}

/// Changes every fsync of a process while this value lives. Uses strace, which slows the process down.
#[derive(Debug)]
pub struct Syncs {
    tracer: Child,
}

impl Syncs {
    /// Delays each fsync by this time.
    pub fn delayed(process: &Process, by: Duration) -> Self {
        Self::tampered(process, &format!("delay_enter={}", by.as_micros()))
    }

    /// Makes each fsync fail with an input/output error and no other effect.
    pub fn failing(process: &Process) -> Self {
        Self::tampered(process, "error=EIO")
    }

    fn tampered(process: &Process, how: &str) -> Self {
        let inject = format!("inject=fsync,fdatasync:{how}");
        let mut tracer = Command::new("strace");
        tracer.args(["-f", "-e", "trace=fsync,fdatasync", "-e", &inject, "-o", "/dev/null", "-p"]);
        tracer.arg(process.id().to_string()).stdin(Stdio::null()).stderr(Stdio::piped());
        let mut tracer = tracer.spawn().expect("strace is installed");
        let said = BufReader::new(tracer.stderr.take().expect("it is piped"));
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
