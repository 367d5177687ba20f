//! Finds programs, and installs those that the bench can build itself.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};

/// Directories of server binaries, which may not be on the user's PATH.
const SYSTEM_DIRS: [&str; 2] = ["/usr/sbin", "/sbin"];

#[derive(Debug)]
pub(crate) struct ToolFinder {
    /// Searched in this order.
    dirs: Vec<PathBuf>,
    /// The root folder for programs that the bench installs. They are in its `bin` folder.
    install_root: PathBuf,
    install: bool,
}

impl ToolFinder {
    /// `bin_dirs` are searched before the PATH. Without `install`, nothing is built.
    pub(crate) fn new(bin_dirs: &[PathBuf], install: bool) -> Result<Self> {
        let executable = env::current_exe().context("failed to locate the bench executable")?;
        // <target>/<profile>/bench
        let target = executable
            .ancestors()
            .nth(2)
            .context("the bench executable is not in target/<profile>")?;
        let install_root = target.join("bench-peers");
        let mut dirs = bin_dirs.to_vec();
        dirs.push(install_root.join("bin"));
        dirs.extend(env::var_os("PATH").iter().flat_map(env::split_paths));
        dirs.extend(SYSTEM_DIRS.map(PathBuf::from));
        Ok(Self {
            dirs,
            install_root,
            install,
        })
    }

    /// The program's path, or an error that says where it was searched.
    pub(crate) fn find(&self, program: &str) -> Result<PathBuf> {
        let found = self
            .dirs
            .iter()
            .map(|dir| dir.join(program))
            .find(|path| path.is_file());
        found.with_context(|| format!("no {program} on the PATH or in a --bin-dir"))
    }

    /// Returns the program's path. If it is missing, first installs it with the command that
    /// `build` returns for the install root.
    pub(crate) fn find_or_build(
        &self,
        program: &str,
        build: impl FnOnce(&Path) -> Result<Command>,
    ) -> Result<PathBuf> {
        let missing = match self.find(program) {
            Ok(path) => return Ok(path),
            Err(missing) => missing,
        };
        if !self.install {
            return Err(missing);
        }
        let mut command = build(&self.install_root)?;
        eprintln!("building {program}, once: {command:?}");
        let output = command
            .output()
            .with_context(|| format!("{program} cannot be built"))?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            let error = errors
                .lines()
                .find(|line| line.starts_with("error"))
                .or_else(|| errors.lines().last());
            bail!(
                "{program} cannot be built: {}",
                error.unwrap_or("no reason was given").trim()
            );
        }
        self.find(program)
    }

    /// Like [`Self::find_or_build`], with `go build` and `args` in `module`, which is
    /// `PATH@VERSION`. `go install` would reject a module that has `replace` directives.
    pub(crate) fn find_or_build_go(
        &self,
        program: &str,
        module: &str,
        args: &[&str],
    ) -> Result<PathBuf> {
        self.find_or_build(program, |root| {
            let mut go = Command::new("go");
            go.current_dir(download_go_module(module)?)
                .env("CGO_ENABLED", "0")
                .args(["build", "-o"])
                .arg(root.join("bin").join(program))
                .args(args);
            Ok(go)
        })
    }
}

/// Returns the directory of `module` in Go's module cache.
fn download_go_module(module: &str) -> Result<PathBuf> {
    let output = Command::new("go")
        .args(["mod", "download", "-json", module])
        .output()
        .context("failed to start go")?;
    let download: serde_json::Value = serde_json::from_slice(&output.stdout)
        .with_context(|| format!("failed to download {module}"))?;

    match download["Dir"].as_str() {
        Some(dir) => Ok(dir.into()),
        None => bail!("failed to download {module}: {}", download["Error"]),
    }
}

/// The first line with a digit in the program's version output.
pub(crate) fn program_version(program: &Path, args: &[&str]) -> Result<String> {
    let output = Command::new(program).args(args).output();
    let output = output.with_context(|| format!("failed to start {}", program.display()))?;
    let text = format!(
        "{}\n{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    let line = text
        .lines()
        .find(|line| line.contains(|c: char| c.is_ascii_digit()));
    Ok(line.unwrap_or("unknown").trim().to_owned())
}

/// Runs a program in `dir` and returns an error if it fails.
pub(crate) fn run(program: &Path, args: &[&str], dir: &Path) -> Result<()> {
    let output = Command::new(program).args(args).current_dir(dir).output();
    let output = output.with_context(|| format!("failed to start {}", program.display()))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{} {args:?} failed: {errors}",
        program.display()
    );
    Ok(())
}
