//! `cargo xtask attacks`: checks that each of Aegis's attack tests fails when its defence is disabled.
//!
//! Aegis's crates are copied to `target/attacks`, a run-time switch is patched into each defence listed in
//! `xtask/defences.toml`, and the copy is built once. Each test must pass with its defence enabled and fail
//! with it disabled. This is not part of `ci`, because it checks the tests rather than the product.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use serde::Deserialize;

use crate::mutants::copy;
use crate::root;

const AEGIS: &str = "crates/aegis";
/// Environment variable that holds the number of the group whose defence is disabled.
const SWITCH: &str = "AEGIS_WITHOUT";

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

fn defences() -> Result<Vec<Defence>> {
    let text = fs::read_to_string(root().join("xtask/defences.toml"))?;
    Ok(toml::from_str::<Defences>(&text)?.defence)
}

impl Defence {
    /// Returns the defence's source file under `crates` with the switch patched in.
    fn switched(&self, crates: &Path) -> Result<String> {
        let text = fs::read_to_string(crates.join(&self.file))?;
        let places = text.matches(&self.code).count();
        ensure!(
            places == 1,
            "defence {} has {places} places in {}; mend its entry",
            self.group,
            self.file
        );
        let off = format!(
            "std::env::var(\"{SWITCH}\").is_ok_and(|group| group == \"{}\")",
            self.group
        );
        Ok(text.replace(
            &self.code,
            &self.without.replace("OFF", &off).replace("SAME", &self.code),
        ))
    }
}

pub(crate) fn run() -> Result<()> {
    let folder = root().join("target/attacks");
    let defences = defences()?;
    prepare(&folder, &defences)?;
    ensure!(
        cargo(&folder).arg("--no-run").status()?.success(),
        "the copy does not build"
    );
    let mut missed = Vec::new();
    for Defence {
        group,
        test: (module, function),
        ..
    } in &defences
    {
        let said = |switch: u32| {
            let mut test = cargo(&folder);
            test.args(["--", "--exact", &format!("{module}::{function}")])
                .env(SWITCH, switch.to_string());
            test.stderr(Stdio::null())
                .output()
                .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        };
        let with = said(0)?;
        let without = said(*group)?;
        ensure!(
            with.contains("ok. 1 passed"),
            "`{function}` does not pass with its defence:\n{with}"
        );
        println!("{group:>2} {function}");
        match without.split_once("panicked at ") {
            Some((_, how)) => how
                .lines()
                .take_while(|line| !line.starts_with("note:"))
                .take(4)
                .for_each(|line| println!("   | {line:.140}")),
            None => missed.push(group),
        }
    }
    ensure!(
        missed.is_empty(),
        "without their defence these are still denied: {missed:?}"
    );
    println!(
        "{} attacks, each denied with its defence and not without",
        defences.len()
    );
    Ok(())
}

fn cargo(folder: &Path) -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo
        .args(["test", "--offline", "--test", "integration"])
        .args(["-p", "iam-authn", "-p", "iam-client", "-p", "iam-server"])
        .current_dir(folder);
    cargo
        .env("CARGO_TARGET_DIR", root().join("target"))
        .env("RUST_BACKTRACE", "0");
    cargo
}

/// Builds a workspace in `dir` that has a patched copy of Aegis and symlinks to everything else.
fn prepare(folder: &Path, defences: &[Defence]) -> Result<()> {
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    let aegis = folder.join(AEGIS);
    copy(&root().join(AEGIS), &aegis)?;
    fs::copy(root().join("Cargo.lock"), folder.join("Cargo.lock"))?;
    for entry in fs::read_dir(root())?.chain(fs::read_dir(root().join("crates"))?) {
        let original = entry?.path();
        let link = folder.join(original.strip_prefix(root())?);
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
        fs::write(aegis.join(&defence.file), defence.switched(&aegis)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_has_a_defence_that_is_still_there() {
        let defences = defences().unwrap();
        assert!(defences.iter().map(|one| one.group).eq(1..=55));
        for defence in defences {
            defence.switched(&root().join(AEGIS)).unwrap();
        }
    }
}
