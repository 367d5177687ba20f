//! Transfers one GiB by SFTP through the group in both directions and compares it by SHA-256.

use std::{
    fs::{self, File},
    io::{self, Read},
    process::Command,
    time::Instant,
};

use warren_testkit::{Site, ports};

use crate::process::{path_str, run_checked, start_server, write_file};

const FILE_BYTES: u64 = 1 << 30;

pub(crate) fn run_test() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let home = dir.path();
    let address = ports::reserve();
    for key in ["host", "user"] {
        run_checked(
            Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-f", key])
                .current_dir(home),
        );
    }
    fs::create_dir_all("/run/sshd").expect("sshd's own directory");
    let config = format!(
        "ListenAddress {address}\nHostKey {0}/host\nAuthorizedKeysFile {0}/user.pub\nStrictModes no\nUsePAM no\n\
         PermitRootLogin yes\nPidFile none\nSubsystem sftp internal-sftp\n",
        path_str(home)
    );
    let config = write_file(home, "sshd_config", &config);
    let mut sshd = Command::new("/usr/sbin/sshd");
    sshd.args(["-D", "-f", &config, "-E"])
        .arg(home.join("sshd.log"));
    let _sshd = start_server(&mut sshd, address);

    let site = Site::with_agents(3);
    let port = site.create_resource("files", address);
    let sent = home.join("sent");
    let mut random = File::open("/dev/urandom")
        .expect("random bytes")
        .take(FILE_BYTES);
    io::copy(&mut random, &mut File::create(&sent).expect("a file")).expect("a gibibyte");

    for (operation, line) in [
        ("put", format!("put {0}/sent {0}/kept", path_str(home))),
        ("get", format!("get {0}/kept {0}/got", path_str(home))),
    ] {
        let batch = write_file(home, "batch", &format!("{line}\n"));
        let mut sftp = Command::new("sftp");
        sftp.current_dir(home).args([
            "-q",
            "-b",
            &batch,
            "-i",
            "user",
            "-P",
            &port.port().to_string(),
        ]);
        sftp.args([
            "-oStrictHostKeyChecking=no",
            "-oUserKnownHostsFile=/dev/null",
            &format!("root@{}", port.ip()),
        ]);
        let start = Instant::now();
        run_checked(&mut sftp);
        let elapsed = start.elapsed();
        println!(
            "{operation}: 1 GiB in {elapsed:.1?}, {:.0} MB/s",
            FILE_BYTES as f64 / 1e6 / elapsed.as_secs_f64()
        );
    }
    let sums = run_checked(
        Command::new("sha256sum")
            .args(["sent", "kept", "got"])
            .current_dir(home),
    );
    let mut digests = sums
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let first = digests.next().expect("three digests").to_owned();
    assert!(
        digests.all(|digest| digest == first),
        "the files differ:\n{sums}"
    );
    println!("sha256 {first}: sent, kept and got are equal");
}
