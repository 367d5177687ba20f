//! Simulates disks that are full, slow, broken or not mounted.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, ErrorKind, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::{
    fs::statvfs,
    process::{Pid, Signal, kill_process, setpriority_process},
};

use crate::{LaunchEnv, Process, faults::netns::Namespaces};

const TRACED_NICENESS: i32 = -15;

/// A small tmpfs that is visible only to processes in its [`launch_env`](Self::launch_env). Its
/// contents survive process restarts and are discarded on drop.
#[derive(Debug)]
pub struct SmallDisk {
    namespaces: Namespaces,
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk of `kib` KiB at `mount_point`, creating the directory. Requires root and mount
    /// namespaces.
    pub fn mount(mount_point: &Path, kib: u32) -> Self {
        fs::create_dir_all(mount_point).expect("the test's directory can be written");
        let mount = format!(
            "mount -t tmpfs -o size={kib}k,mode=700 disk '{}'",
            mount_point.display()
        );
        Self {
            namespaces: Namespaces::new(&["--mount"], &mount),
            mount_point: mount_point.to_owned(),
        }
    }

    /// Like [`Self::mount`], and copies the directory's files to the disk. Processes outside the
    /// disk's launch environment still see the original files.
    pub fn mount_copy(mount_point: &Path, kib: u32) -> Self {
        let path = mount_point.display();
        // The working directory stays on the original file system.
        let script = format!(
            "cd '{path}' && mount -t tmpfs -o size={kib}k,nr_inodes=1000,mode=700 disk '{path}' && \
             cp -a ./. '{path}' && cd /"
        );
        Self {
            namespaces: Namespaces::new(&["--mount"], &script),
            mount_point: mount_point.to_owned(),
        }
    }

    /// Changes mount options, such as `ro` and `rw`. For `ro`, no file may be open for writing.
    pub fn remount(&self, options: &str) {
        let mut mount = Command::new("nsenter");
        mount.arg(format!("--mount={}", self.namespaces.path("mnt")));
        let output = mount
            .args(["mount", "-o", &format!("remount,{options}")])
            .arg(&self.mount_point)
            .output();
        let output = output.expect("util-linux is installed");
        assert!(output.status.success(), "{output:?}");
    }

    /// Lowers the disk's inode limit to the number in use. To undo that, remount with a higher
    /// `nr_inodes`.
    pub fn exhaust_inodes(&self) {
        let disk = statvfs(self.path()).expect("the small disk is mounted");
        self.remount(&format!("nr_inodes={}", disk.f_files - disk.f_ffree));
    }

    /// Returns a launch environment whose processes see the disk.
    pub fn launch_env(&self) -> LaunchEnv {
        LaunchEnv {
            prefix: self.namespaces.nsenter_prefix(&[("mount", "mnt")]),
            ..LaunchEnv::default()
        }
    }

    /// Fills the disk completely, including any space that was freed since an earlier call.
    pub fn fill(&self) {
        let mut filler = File::options()
            .create(true)
            .append(true)
            .open(self.filler_path())
            .expect("a file on the small disk");
        for chunk in [64 << 10, 4 << 10, 1] {
            let chunk = vec![0x55; chunk];
            loop {
                match filler.write_all(&chunk) {
                    Ok(()) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("the small disk cannot be filled: {error}"),
                }
            }
        }
    }

    /// Frees the space that [`fill`](Self::fill) took.
    pub fn free_space(&self) {
        fs::remove_file(self.filler_path()).expect("remove filler file");
    }

    fn filler_path(&self) -> PathBuf {
        self.path().join("filler")
    }

    /// The disk's root directory, as seen from outside the disk's namespace.
    pub fn path(&self) -> PathBuf {
        let mount_point = self
            .mount_point
            .strip_prefix("/")
            .expect("an absolute path");
        Path::new("/proc")
            .join(self.namespaces.pid().to_string())
            .join("root")
            .join(mount_point)
    }
}

/// A mount namespace in which a test mounts and unmounts directories under running processes.
#[derive(Debug)]
pub struct MountNamespace(Namespaces);

impl MountNamespace {
    /// Requires root and mount namespaces.
    pub fn create() -> Self {
        Self(Namespaces::new(&["--mount"], "true"))
    }

    /// Returns a launch environment whose processes see the mounts.
    pub fn launch_env(&self) -> LaunchEnv {
        LaunchEnv {
            prefix: self.0.nsenter_prefix(&[("mount", "mnt")]),
            ..LaunchEnv::default()
        }
    }

    /// Mounts the directory `source` at `mount_point`, with options such as `ro` or `rw`.
    pub fn bind(&self, source: &Path, mount_point: &Path, options: &str) {
        self.run(&["mount", "--bind", "-o", options], &[source, mount_point]);
    }

    /// Detaches a mount, even if it is in use.
    pub fn unmount(&self, mount_point: &Path) {
        self.run(&["umount", "--lazy"], &[mount_point]);
    }

    fn run(&self, args: &[&str], paths: &[&Path]) {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--mount={}", self.0.path("mnt")))
            .args(args)
            .args(paths);
        let output = command.output().expect("util-linux is installed");
        assert!(output.status.success(), "{output:?}");
    }
}

/// Injects a fault into every fsync of a process until dropped. Uses strace, which slows the
/// process down.
#[derive(Debug)]
pub struct FsyncFault {
    tracer: Child,
}

impl FsyncFault {
    /// Delays each fsync by `delay`.
    pub fn delayed(process: &Process, delay: Duration) -> Self {
        Self::inject(process, &format!("delay_enter={}", delay.as_micros()))
    }

    /// Makes each fsync fail with `EIO`.
    pub fn failing(process: &Process) -> Self {
        Self::inject(process, "error=EIO")
    }

    fn inject(process: &Process, action: &str) -> Self {
        let inject = format!("inject=fsync,fdatasync:{action}");
        // strace stops the process at every system call. On a busy machine, waiting for a CPU after
        // each stop would slow the whole process far more than the fault that is being tested.
        let threads =
            fs::read_dir(format!("/proc/{}/task", process.pid())).expect("the process is running");
        for thread in threads.flatten() {
            let id = thread
                .file_name()
                .to_str()
                .and_then(|id| id.parse().ok())
                .and_then(Pid::from_raw);
            // The thread may have exited.
            let _ = setpriority_process(Some(id.expect("a thread ID")), TRACED_NICENESS);
        }
        let mut tracer = Command::new("nice");
        tracer.args(["-n", &TRACED_NICENESS.to_string(), "strace"]);
        tracer.args([
            "-f",
            "-e",
            "trace=fsync,fdatasync",
            "-e",
            &inject,
            "-o",
            "/dev/null",
            "-p",
        ]);
        tracer
            .arg(process.pid().to_string())
            .stdin(Stdio::null())
            .stderr(Stdio::piped());
        let mut tracer = tracer.spawn().expect("strace is installed");
        let stderr = BufReader::new(tracer.stderr.take().expect("output is piped"));
        let mut lines = stderr.lines().map_while(Result::ok);
        assert!(
            lines.any(|line| line.contains("attached")),
            "strace cannot be attached"
        );
        // strace reports each new thread, and would die of SIGPIPE if the pipe were closed.
        std::thread::spawn(move || lines.for_each(drop));
        Self { tracer }
    }
}

impl Drop for FsyncFault {
    /// Sends SIGTERM, so that strace detaches from the process.
    fn drop(&mut self) {
        let id = i32::try_from(self.tracer.id()).ok().and_then(Pid::from_raw);
        if let Some(id) = id {
            let _ = kill_process(id, Signal::TERM);
        }
        let _ = self.tracer.wait();
    }
}
