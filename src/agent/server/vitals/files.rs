//! How many files the process has open.

use std::{fs, io};

const FOLDER: &str = "/proc/self/fd";

/// The count of this process's open files, sockets included. Fails without Linux's `/proc`. Before Linux 6.2 it takes longer the more
/// there are, and fails when no further file can be opened.
pub fn open_files() -> io::Result<u64> {
    // Newer kernels give the count as the folder's size.
    match fs::metadata(FOLDER)?.len() {
        // The listing itself keeps one file open.
        0 => Ok((fs::read_dir(FOLDER)?.count() as u64).saturating_sub(1)),
        count => Ok(count),
    }
}
