//! Transfers one GiB by SFTP through the group in both directions and compares it by SHA-256.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::PermissionsExt,
    process::Command,
    time::Instant,
};

use warren_testkit::Site;

use crate::process::{ServerProcess, combined_output, free_address, path_str, run_checked};

const FILE_BYTES: u64 = 1 << 30;

pub(crate) fn run_test() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let home = dir.path();
    let address = free_address();
    for key in ["host", "user"] {
        run_checked(
            "ssh-keygen",
            &[
                "-q",
                "-t",
                "ed25519",
                "-N",
                "",
                "-f",
                path_str(&home.join(key)),
            ],
        );
    }
    fs::copy(home.join("user.pub"), home.join("authorized")).expect("a key file");
    fs::set_permissions(home.join("authorized"), PermissionsExt::from_mode(0o600))
        .expect("private");
    fs::create_dir_all("/run/sshd").expect("sshd's own directory");
    let config = format!(
        "ListenAddress {address}\nHostKey {0}/host\nAuthorizedKeysFile {0}/authorized\nStrictModes no\nUsePAM no\n\
         PermitRootLogin yes\nPidFile none\nSubsystem sftp internal-sftp\n",
        path_str(home)
    );
    fs::write(home.join("sshd_config"), config).expect("a config");
    let mut sshd = Command::new("/usr/sbin/sshd");
    sshd.args([
        "-D",
        "-f",
        path_str(&home.join("sshd_config")),
        "-E",
        path_str(&home.join("sshd.log")),
    ]);
    let _sshd = ServerProcess::start(&mut sshd, address);

    let site = Site::with_agents(3);
    let port = site.create_resource("files", address);
    let sent = home.join("sent");
    let mut random = File::open("/dev/urandom")
        .expect("random bytes")
        .take(FILE_BYTES);
    io::copy(&mut random, &mut File::create(&sent).expect("a file")).expect("a gibibyte");
    let batch = home.join("batch");
    for (operation, line) in [
        ("put", format!("put {0}/sent {0}/kept", path_str(home))),
        ("get", format!("get {0}/kept {0}/got", path_str(home))),
    ] {
        fs::write(&batch, format!("{line}\n")).expect("a batch file");
        let start = Instant::now();
        let key = format!("IdentityFile={}", path_str(&home.join("user")));
        run_checked(
            "sftp",
            &[
                "-q",
                "-b",
                path_str(&batch),
                "-o",
                &key,
                "-o",
                "StrictHostKeyChecking=no",
                "-o",
                "UserKnownHostsFile=/dev/null",
                "-P",
                &port.port().to_string(),
                &format!("root@{}", port.ip()),
            ],
        );
        let elapsed = start.elapsed();
        println!(
            "{operation}: 1 GiB in {elapsed:.1?}, {:.0} MB/s",
            FILE_BYTES as f64 / 1e6 / elapsed.as_secs_f64()
        );
    }
    let sums = run_checked(
        "sha256sum",
        &[
            path_str(&sent),
            path_str(&home.join("kept")),
            path_str(&home.join("got")),
        ],
    );
    let sums = combined_output(&sums);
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
