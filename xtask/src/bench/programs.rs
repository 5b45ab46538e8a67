//! Finds the programs that a benchmark compares, and the directory for their data.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use super::args::BenchArgs;

/// Paths of the binaries under comparison.
#[derive(Clone, Debug)]
pub(super) struct Programs {
    pub(super) etcd: PathBuf,
    pub(super) hearthd: PathBuf,
    /// Directory that holds the data of both products.
    pub(super) dir: PathBuf,
}

/// Validates the arguments, and returns the paths of the binaries and of the data directory.
pub(super) fn resolve_programs(args: &BenchArgs) -> Result<Programs> {
    ensure!(
        args.rounds() > 0 && args.seconds() > 0,
        "at least one round and one second"
    );
    let hearthd = args
        .hearthd
        .canonicalize()
        .with_context(|| format!("no {}: build it with `./hearth build`", args.hearthd.display()))?;
    std::fs::create_dir_all(&args.dir)?;
    let fs_type = nix::sys::statfs::statfs(&args.dir)?.filesystem_type();
    ensure!(
        fs_type != nix::sys::statfs::TMPFS_MAGIC,
        "{} is no disk (tmpfs); give --dir",
        args.dir.display()
    );
    Ok(Programs {
        etcd: args.etcd.clone(),
        hearthd,
        dir: args.dir.clone(),
    })
}

/// Like [`resolve_programs`], but also checks that etcd can be run.
pub(super) fn programs_with_etcd(args: &BenchArgs) -> Result<Programs> {
    let programs = resolve_programs(args)?;
    if etcd_version(&programs).is_empty() {
        bail!("etcd cannot be run (apt install etcd-server, or --etcd FILE)");
    }
    Ok(programs)
}

/// Builds the programs that `pattern` selects in the repository's Go `module` into the absolute path `dir`.
pub(super) fn build_go(module: &str, pattern: &str, dir: &Path) -> Result<()> {
    let status = Command::new("go")
        // Empty `gcflags` override those in `GOFLAGS`, with which `./test` turns optimisation off.
        .args(["build", "-gcflags=all=", "-o"])
        // Joining "" adds a trailing slash, which tells Go that the output is a directory.
        .arg(dir.join(""))
        .arg(pattern)
        .current_dir(hearth_tests::root().join(module))
        .status();
    let status =
        status.with_context(|| format!("cannot run Go, which builds {module}; `./test` installs it"))?;
    ensure!(status.success(), "building {module} ended with {status}");
    Ok(())
}

/// Returns the first line of `etcd --version`, or an empty string if etcd cannot be run.
pub(super) fn etcd_version(programs: &Programs) -> String {
    let out = Command::new(&programs.etcd)
        .arg("--version")
        .stderr(Stdio::null())
        .output();
    let text = out.map(|out| out.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    text.lines().next().unwrap_or_default().to_owned()
}
