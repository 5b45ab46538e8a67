//! `./test --changed`: the steps and tests that a set of changed files selects.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Each service's directory in `crates/`, its simulations, and its end-to-end scenarios. Nearly every scenario starts
/// every service, so this names those that are about the service; only a whole `./test` runs the others.
#[rustfmt::skip]
const SERVICES: [(&str, &[&str], &str); 7] = [
    ("aegis", &[], "security::(applications|people|projects|rights|sessions|trust)|functional::address"),
    ("chainfire", &["sim-chainfire"], "functional::(chainfire|etcd_tools|stores)|faults::rolling_restart"),
    ("flaredb", &["sim-flaredb", "sim-stores"], "security::(databases|database_keys)|functional::single_service"),
    ("flashdns", &[], "functional::(main_job|single_service)"),
    ("kindling", &[], "security::kindling|functional::(bmc|machines|upgrade)"),
    ("monitor", &[], "functional::health"),
    ("plasmavmc", &["sim-fence"], "faults::(fencing|migration|vm_data|fail_points|soak)|security::isolation|functional::life_cycle"),
];

/// These read sources and documents all over the repository.
const ALWAYS: &str =
    "package(api-baseline) | package(xtask) | package(hearth-ci) | package(hearth) | package(hearthd)";
/// For any service: the README's first VM, and the released configuration keys and data.
const SMOKE: &str = "functional::(first_start|baseline|old_data)";
/// The scenarios that run commands from the documentation.
const DOCUMENTED: &str = "functional::(first_start|chainfire|disasters|health|terraform)";

#[derive(Debug)]
pub(crate) struct Selection {
    pub(crate) steps: BTreeSet<&'static str>,
    tests: BTreeSet<String>,
}

impl Selection {
    /// `None` if any file can affect everything, or is of an unknown kind.
    pub(crate) fn of(files: &[String], root: &Path) -> Option<Self> {
        let mut selection = Self {
            steps: ["fmt", "tidy", "clippy", "test"].into(),
            tests: [ALWAYS.to_owned()].into(),
        };
        files.iter().try_for_each(|file| selection.add(file, root))?;
        Some(selection)
    }

    pub(crate) fn filter(&self) -> String {
        Vec::from_iter(self.tests.iter().map(String::as_str)).join(" | ")
    }

    fn add(&mut self, file: &str, root: &Path) -> Option<()> {
        let is_rust = file.ends_with(".rs");
        match file.split('/').collect::<Vec<_>>()[..] {
            [.., "Cargo.toml"] | ["crates", _, _, "generated", ..] => return None,
            ["crates", service, package, directory, ..] => {
                let (_, simulations, scenarios) = SERVICES.iter().find(|(name, ..)| *name == service)?;
                if directory == "tests" {
                    // The crates of one service share test modules.
                    self.tests
                        .insert(format!("package({}-*)", package.split('-').next()?));
                } else {
                    self.tests.insert(format!("rdeps(={package})"));
                    self.steps.extend(*simulations);
                    self.add_scenarios(scenarios);
                    self.add_scenarios(SMOKE);
                }
                root.join("crates")
                    .join(service)
                    .join(package)
                    .exists()
                    .then_some(())?;
            }
            ["bin", ..]
            | [
                "tests",
                "src" | "faults" | "functional" | "performance" | "security",
                ..,
            ] => {
                self.tests.insert("package(hearth-tests)".to_owned());
            }
            ["console", ..] => {
                self.steps.insert("console");
                self.add_scenarios("functional::console");
            }
            ["terraform" | "sdk", ..] => self.add_scenarios("functional::terraform"),
            ["docs", ..] | [_] if file.ends_with(".md") => {
                self.tests.insert("package(monitor-core)".to_owned());
                // The console embeds the guides, and links to their headings.
                self.steps.extend(file.starts_with("docs/").then_some("console"));
                self.add_scenarios(DOCUMENTED);
                return Some(());
            }
            _ => return None,
        }
        self.steps.extend((!is_rust).then_some("lint"));
        Some(())
    }

    fn add_scenarios(&mut self, modules: &str) {
        self.tests.insert(format!("test(/^({modules})::/)"));
    }
}

/// The files that differ from the merge base of `HEAD` and `base`, including uncommitted and untracked ones. The default
/// base is the upstream branch, or `HEAD` if there is none.
pub(crate) fn files(base: Option<&str>) -> Result<Vec<String>> {
    let merge_base = |base: &str| git(&["merge-base", "--end-of-options", base, "HEAD"]);
    let commit = match base {
        Some(base) => merge_base(base)
            .with_context(|| format!("cannot compare with `{base}`; name a commit or branch"))?,
        None => merge_base("@{upstream}").or_else(|_| merge_base("HEAD"))?,
    };
    let names = git(&["diff", "--name-only", "--no-renames", "-z", commit.trim(), "--"])?
        + &git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    let files: Vec<String> = names.split_terminator('\0').map(str::to_owned).collect();
    println!("files changed since {commit:.8}: {}", files.len());
    Ok(files)
}

fn git(arguments: &[&str]) -> Result<String> {
    let output = Command::new("git")
        .args(arguments)
        .output()
        .context("cannot run git")?;
    ensure!(
        output.status.success(),
        "git: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root() -> &'static Path {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
    }

    fn select(files: &str) -> Option<Selection> {
        Selection::of(&Vec::from_iter(files.split(' ').map(str::to_owned)), root())
    }

    #[test]
    fn a_server_selects_its_dependents_simulations_and_scenarios() {
        let selection = select("crates/flaredb/flaredb-server/src/lib.rs").unwrap();
        assert!(selection.steps.contains("sim-stores") && !selection.steps.contains("sim-fence"));
        let filter = selection.filter();
        assert!(
            filter.contains("rdeps(=flaredb-server)") && filter.contains("databases"),
            "{filter}"
        );
        assert!(!filter.contains("fencing"), "{filter}");
    }

    #[test]
    fn shared_and_unknown_files_select_everything() {
        for file in [
            "Cargo.lock",
            "crates/base/raft-host/src/lib.rs",
            "crates/aegis/iam-server/Cargo.toml",
            "crates/aegis/deleted/src/lib.rs",
            "crates/aegis/iam-client/generated/hearth.aegis.v1.rs",
            "proto/etcd/rpc.proto",
            "new/notes.md",
        ] {
            assert!(select(&format!("README.md {file}")).is_none(), "{file}");
        }
        assert!(select("README.md").is_some());
    }

    #[test]
    fn every_named_scenario_exists() {
        for pattern in SERVICES
            .iter()
            .map(|service| service.2)
            .chain([SMOKE, DOCUMENTED])
        {
            let mut directory = "";
            for word in pattern.replace(['(', ')'], "").split('|') {
                let module;
                (directory, module) = word.split_once("::").unwrap_or((directory, word));
                let path = root().join("tests").join(directory).join(module);
                assert!(path.exists() || path.with_extension("rs").exists(), "{word}");
            }
        }
    }
}
