//! `cargo xtask mutants`: checks that the differential test against other name servers detects planted bugs.
//!
//! Each bug changes one place in FlashDNS's answer code, in a copy of the crate under `target/mutants`. The
//! differential test must fail with each bug and pass without any. It needs NSD, Knot or BIND, and takes a
//! few seconds per bug. `./test --full --part mutants` runs it.

use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

use anyhow::{Context, Result, bail, ensure};

use crate::workspace::{copy_dir, root};

const CRATE_DIR: &str = "crates/flashdns/flashdns-core";
/// The base crates, which are the only workspace crates that a core crate may depend on.
const BASE_DIR: &str = "crates/base";
/// Text that the differential test prints when it finds a difference.
const DIFFERENCE_MARKER: &str = "unexplained differences";
/// Text that the differential test prints when it has compared against at least one server.
const COMPARISON_MARKER: &str = "answers of";

/// A planted bug, which replaces the text `before` with `after`.
struct Bug {
    /// Describes the wrong behaviour.
    name: &'static str,
    /// The path of the file, relative to `src`.
    file: &'static str,
    before: &'static str,
    after: &'static str,
}

const BUGS: &[Bug] = &[
    Bug {
        name: "the wildcard is looked for at the apex, not at the closest encloser",
        file: "answer.rs",
        before: "step.lower().get(step.walk.encloser..)?",
        after: "step.lower().get(step.apex..)?",
    },
    Bug {
        name: "an empty non-terminal does not exist",
        file: "answer.rs",
        before: "let node = step.walk.exact.or_else(|| self.wildcard(step));",
        after: "let node = step.walk.exact.filter(|node| node.sets().next().is_some());\n        \
         let node = node.or_else(|| self.wildcard(step));",
    },
    Bug {
        name: "DS at the cut is answered with a referral",
        file: "answer.rs",
        before: "&& !(is_ds_query && start == 0)",
        after: "&& (start != 0 || !is_ds_query || start == 0)",
    },
    Bug {
        name: "a negative answer has the SOA's own time to live",
        file: "answer.rs",
        before: "negative_ttl(soa.ttl_s, rdata)",
        after: "negative_ttl(soa.ttl_s, rdata).max(soa.ttl_s)",
    },
    Bug {
        name: "a referral has no glue",
        file: "answer.rs",
        before: "self.put_additional_addresses(step, servers, Some(start))",
        after: "Ok(())",
    },
    Bug {
        name: "a name that became too long is not reported",
        file: "answer.rs",
        before: "rcode::YXDOMAIN",
        after: "rcode::NOERROR",
    },
    Bug {
        name: "a question for CNAME goes on behind a DNAME",
        file: "answer.rs",
        before: "self.question.rtype == Rtype::CNAME;",
        after: "self.question.rtype == Rtype::SOA;",
    },
    Bug {
        name: "the deepest cut counts, not the topmost",
        file: "tree.rs",
        before: "} else if walk.zone.is_some() && walk.cut.is_none()",
        after: "} else if walk.zone.is_some()",
    },
    Bug {
        name: "a DNAME redirects its own name",
        file: "tree.rs",
        before: "if node.has_dname() && start > 0 &&",
        after: "if node.has_dname() &&",
    },
];

/// Runs the differential test on the original code, and then once with each bug.
pub(crate) fn run() -> Result<()> {
    let dir = root().join("target/mutants");
    let (passed, output) = run_differential_test(&dir, None)?;
    ensure!(passed, "the comparison fails without a bug:\n{output}");
    ensure!(
        output.contains(COMPARISON_MARKER),
        "nothing was compared; install nsd, knot or bind9"
    );
    let mut missed = Vec::new();
    for bug in BUGS {
        let (passed, output) = run_differential_test(&dir, Some(bug))?;
        if passed {
            missed.push(bug.name);
        } else if !output.contains(DIFFERENCE_MARKER) {
            bail!("`{}` does not build or fails otherwise:\n{output}", bug.name);
        }
        println!("{} {}", if passed { "MISSED" } else { "found " }, bug.name);
    }
    ensure!(missed.is_empty(), "{} planted bugs were not found", missed.len());
    println!("{} planted bugs, all found", BUGS.len());
    Ok(())
}

/// Builds the copy, with `bug` if given, and runs the differential test. Returns whether it passed, and its
/// output.
fn run_differential_test(dir: &Path, bug: Option<&Bug>) -> Result<(bool, String)> {
    prepare_workspace(dir, bug)?;
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args([
            "test",
            "--offline",
            "-p",
            "flashdns-core",
            "--test",
            "integration",
        ])
        .args(["--", "differential::", "--nocapture"])
        .current_dir(dir)
        .env("CARGO_TARGET_DIR", root().join("target"))
        .env("SEED", "1")
        .env("HEARTH_TEST_LEVEL", "standard")
        .output()
        .context("starting cargo")?;
    let combined_output = [output.stdout, output.stderr].concat();
    Ok((
        output.status.success(),
        String::from_utf8_lossy(&combined_output).into_owned(),
    ))
}

/// Creates a workspace whose only member is a copy of the crate, with `bug` applied if given.
fn prepare_workspace(dir: &Path, bug: Option<&Bug>) -> Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    copy_dir(&root().join(CRATE_DIR), &dir.join(CRATE_DIR))?;
    symlink(root().join(BASE_DIR), dir.join(BASE_DIR))?;
    let manifest = fs::read_to_string(root().join("Cargo.toml"))?;
    let members =
        "members = [\"crates/*/*\", \"bin/*\", \"tests\", \"xtask\", \"xtask/ci\", \"xtask/features\"]";
    ensure!(
        manifest.contains(members),
        "the root manifest names its members otherwise"
    );
    let manifest = manifest.replace(members, &format!("members = [\"{CRATE_DIR}\"]"));
    fs::write(dir.join("Cargo.toml"), manifest)?;
    fs::copy(root().join("Cargo.lock"), dir.join("Cargo.lock"))?;
    if let Some(bug) = bug {
        fs::write(
            dir.join(CRATE_DIR).join("src").join(bug.file),
            mutated_source(bug)?,
        )?;
    }
    Ok(())
}

/// Returns the source file with the bug applied.
fn mutated_source(bug: &Bug) -> Result<String> {
    let Bug {
        name,
        file,
        before,
        after,
    } = bug;
    let code = fs::read_to_string(root().join(CRATE_DIR).join("src").join(file))?;
    let matches = code.matches(before).count();
    ensure!(
        matches == 1,
        "`{name}` matches {matches} places in {file}; update its entry"
    );
    Ok(code.replace(before, after))
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_mutant_applies_to_the_current_source() {
        for bug in super::BUGS {
            super::mutated_source(bug).unwrap();
        }
    }

    #[test]
    fn the_copy_has_all_of_its_dependencies() {
        let dir = tempfile::tempdir().unwrap();
        super::prepare_workspace(dir.path(), None).unwrap();
        let output = super::Command::new(env!("CARGO"))
            .args(["metadata", "--offline", "--no-deps", "--format-version=1"])
            .current_dir(dir.path())
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}
