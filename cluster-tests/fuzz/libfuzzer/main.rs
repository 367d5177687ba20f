//! Runs the target named in `WARREN_FUZZ_TARGET` under libFuzzer.
//!
//! If `WARREN_FUZZ_SEEDS` names a directory, the binary writes every target's seeds to a
//! subdirectory of it and exits.

#![no_main]

use std::{alloc::System, env, fs, panic, path::Path, process, sync::LazyLock};

use cap::Cap;
use warren_fuzz::{TARGETS, Target};

/// An input may use this much heap memory, in bytes, plus [`HEAP_PER_INPUT_BYTE`] times its length.
/// More aborts the process.
const HEAP_BASE: usize = 768 * 1024;
const HEAP_PER_INPUT_BYTE: usize = 32;
/// Replaces [`HEAP_BASE`] for the tunnel's targets, which fill the flow-control windows of many
/// sessions.
const TUNNEL_HEAP_BASE: usize = 512 * 1024 * 1024;

#[global_allocator]
static HEAP: Cap<System> = Cap::new(System, usize::MAX);

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("WARREN_FUZZ_TARGET").expect("WARREN_FUZZ_TARGET is set");
    TARGETS.iter().find(|target| target.name == name).expect("WARREN_FUZZ_TARGET names a target")
});

libfuzzer_sys::fuzz_target!(
    init: initialize(),
    |input: &[u8]| {
        let base = if TARGET.name.starts_with("tunnel_") { TUNNEL_HEAP_BASE } else { HEAP_BASE };
        let limit = HEAP.allocated() + base + HEAP_PER_INPUT_BYTE * input.len();
        HEAP.set_limit(limit).expect("the limit is above current use");
        (TARGET.check)(input);
        HEAP.set_limit(usize::MAX).expect("the limit is above current use");
    }
);

fn initialize() {
    if let Some(directory) = env::var_os("WARREN_FUZZ_SEEDS") {
        write_seeds(directory.as_ref());
        process::exit(0);
    }
    // Printing a backtrace takes more memory than an input may use.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let _ = HEAP.set_limit(usize::MAX);
        report(info);
    }));
}

fn write_seeds(directory: &Path) {
    for target in TARGETS {
        let directory = directory.join(target.name);
        fs::create_dir_all(&directory).expect("create the seed directory");
        for (index, seed) in (target.seeds)().iter().enumerate() {
            fs::write(directory.join(format!("seed-{index}")), seed).expect("write a seed");
            if !(target.check)(seed) {
                eprintln!("warning: {} rejects seed {index}", target.name);
            }
        }
    }
}
