//! `cargo xtask attacks`: checks that each of Aegis's attack tests fails when its defence is disabled.
//!
//! Aegis is Hearth's identity service. Its attack tests are divided into numbered groups, and
//! `xtask/defences.toml` lists one defence and one test for each group.
//!
//! Aegis's crates are copied to `target/attacks`, a run-time switch is patched into each defence, and the
//! copy is built once. Each test must pass with its defence enabled and fail with it disabled. Only
//! `./test --full` runs this, because it checks the tests rather than the product.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use serde::Deserialize;

use crate::workspace::{copy_dir, root};

const AEGIS_DIR: &str = "crates/aegis";
/// Environment variable that holds the number of the group whose defence is disabled.
const DISABLED_GROUP_ENV: &str = "AEGIS_WITHOUT";
/// Groups count from 1, so this value leaves every defence enabled.
const NO_GROUP: u32 = 0;

#[derive(Deserialize)]
struct Defences {
    defence: Vec<Defence>,
}

#[derive(Deserialize)]
struct Defence {
    /// Number of the attack group that this defence protects against.
    group: u32,
    /// The test's module and function.
    test: (String, String),
    /// The source file, relative to Aegis's directory.
    file: String,
    /// The code to replace. It must occur exactly once in the file.
    code: String,
    /// The replacement. `SAME` expands to `code`, and `OFF` to a condition that is true while this defence is
    /// disabled.
    without: String,
}

fn load_defences() -> Result<Vec<Defence>> {
    let text = fs::read_to_string(root().join("xtask/defences.toml"))?;
    Ok(toml::from_str::<Defences>(&text)?.defence)
}

impl Defence {
    /// Returns the defence's source file under `crates` with the switch patched in.
    fn patched_source(&self, crates: &Path) -> Result<String> {
        let text = fs::read_to_string(crates.join(&self.file))?;
        let match_count = text.matches(&self.code).count();
        ensure!(
            match_count == 1,
            "defence {} matches {match_count} places in {}; update its entry",
            self.group,
            self.file
        );
        let disabled_condition = format!(
            "std::env::var(\"{DISABLED_GROUP_ENV}\").is_ok_and(|group| group == \"{}\")",
            self.group
        );
        let switchable_code = self
            .without
            .replace("OFF", &disabled_condition)
            .replace("SAME", &self.code);
        Ok(text.replace(&self.code, &switchable_code))
    }
}

pub(crate) fn run() -> Result<()> {
    let dir = root().join("target/attacks");
    let defences = load_defences()?;
    prepare_workspace(&dir, &defences)?;
    ensure!(
        cargo_test_command(&dir).arg("--no-run").status()?.success(),
        "the copy does not build"
    );
    let mut undetected_groups = Vec::new();
    for defence in &defences {
        let group = defence.group;
        let (module, function) = &defence.test;
        let test_name = format!("{module}::{function}");
        let output_enabled = run_test(&dir, &test_name, NO_GROUP)?;
        let output_disabled = run_test(&dir, &test_name, group)?;
        ensure!(
            output_enabled.contains("ok. 1 passed"),
            "`{function}` does not pass with its defence:\n{output_enabled}"
        );
        println!("{group:>2} {function}");
        // Without its defence, the test must panic.
        match output_disabled.split_once("panicked at ") {
            Some((_, panic_message)) => print_excerpt(panic_message),
            None => undetected_groups.push(group),
        }
    }
    ensure!(
        undetected_groups.is_empty(),
        "without their defence these are still denied: {undetected_groups:?}"
    );
    println!(
        "{} attacks, each denied with its defence and not without",
        defences.len()
    );
    Ok(())
}

/// Runs one test in the patched workspace `dir`, and returns its standard output.
fn run_test(dir: &Path, test_name: &str, disabled_group: u32) -> Result<String> {
    let output = cargo_test_command(dir)
        .args(["--", "--exact", test_name])
        .env(DISABLED_GROUP_ENV, disabled_group.to_string())
        .stderr(Stdio::null())
        .output()?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Prints the first lines of a panic message, without the note about backtraces.
fn print_excerpt(panic_message: &str) {
    let lines = panic_message
        .lines()
        .take_while(|line| !line.starts_with("note:"));
    for line in lines.take(4) {
        println!("   | {line:.140}");
    }
}

fn cargo_test_command(dir: &Path) -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo
        .args(["test", "--offline", "--test", "integration"])
        .args(["-p", "iam-authn", "-p", "iam-client", "-p", "iam-server"])
        .current_dir(dir);
    cargo
        .env("CARGO_TARGET_DIR", root().join("target"))
        .env("RUST_BACKTRACE", "0");
    cargo
}

/// Builds a workspace in `dir` that has a patched copy of Aegis and symlinks to everything else.
fn prepare_workspace(dir: &Path, defences: &[Defence]) -> Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    let aegis = dir.join(AEGIS_DIR);
    copy_dir(&root().join(AEGIS_DIR), &aegis)?;
    fs::copy(root().join("Cargo.lock"), dir.join("Cargo.lock"))?;

    // Link the entries of the root and of `crates` that have not been copied.
    for entry in fs::read_dir(root())?.chain(fs::read_dir(root().join("crates"))?) {
        let original = entry?.path();
        let link = dir.join(original.strip_prefix(root())?);
        if !link.exists() && !link.ends_with("target") && !link.ends_with(".cargo") {
            symlink(original, link)?;
        }
    }

    for entry in fs::read_dir(&aegis)? {
        // A distinct version keeps cargo from confusing the weakened build artifacts with the real crates.
        let manifest = entry?.path().join("Cargo.toml");
        if let Ok(text) = fs::read_to_string(&manifest) {
            fs::write(
                manifest,
                text.replace("\nversion.workspace = true", "\nversion = \"0.0.0-weakened\""),
            )?;
        }
    }

    for defence in defences {
        fs::write(aegis.join(&defence.file), defence.patched_source(&aegis)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_group_has_a_defence_that_matches_the_source() {
        let defences = load_defences().unwrap();
        assert!(defences.iter().map(|entry| entry.group).eq(1..=55));
        for defence in defences {
            defence.patched_source(&root().join(AEGIS_DIR)).unwrap();
        }
    }
}
