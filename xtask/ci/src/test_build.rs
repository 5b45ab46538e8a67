//! The cargo commands that build the tests of one run.

use std::path::{Path, PathBuf};

use crate::changed::{FEATURES, Selection};
use crate::parts::{Build, Part};

/// Runs clippy as part of the build, so that it needs no second pass over the workspace.
const CLIPPY_WRAPPER_ENV: &str = "export RUSTC_WORKSPACE_WRAPPER=\"$PWD/scripts/rustc-with-clippy\"; ";
/// Environment for an optimised build. Crates that set their own optimisation level in the profile keep it.
const OPTIMISED_BUILD_ENV: &str =
    "export CARGO_PROFILE_TEST_OPT_LEVEL=2 CARGO_PROFILE_TEST_DEBUG=0 CARGO_INCREMENTAL=0; ";

pub(crate) struct TestBuild {
    kind: Build,
    /// The target directory of the run.
    target: PathBuf,
    /// Cargo's arguments that select the crates, or `None` for the whole workspace.
    packages: Option<String>,
}

impl TestBuild {
    pub(crate) fn new(part: Option<&Part>, changed: Option<&Selection>, target: &Path) -> TestBuild {
        let kind = part.map_or(Build::Standard, |part| part.build);
        let selected_crates = if let Some(part) = part
            && kind == Build::Optimised
        {
            Some(part.packages.to_vec())
        } else {
            changed.map(|changed| Vec::from_iter(changed.built_packages()))
        };
        TestBuild {
            kind,
            target: target.to_owned(),
            packages: selected_crates.map(arguments_selecting),
        }
    }

    /// Returns the script of the build step. Programs and tests are built together, so that cargo resolves
    /// features once.
    pub(crate) fn script(&self) -> String {
        let output_dir = self.profile_path("");
        // The crate cache holds compiled third-party crates outside the checkout.
        let mut commands = vec![format!("scripts/crate-cache restore {output_dir}")];
        if self.kind == Build::Simulations {
            // `--examples` makes cargo resolve features with the dev-dependencies, as for the tests.
            commands
                .push("cargo build --locked --workspace --bin xtask --examples --profile test".to_owned());
            return self.environment() + &commands.join("; ");
        }
        commands.push(format!("{} --timings", self.compile()));
        let builds_whole_workspace = self.packages.is_none();
        if builds_whole_workspace {
            commands.push(format!("scripts/crate-cache save {output_dir}"));
        }

        // Save the test binaries' list and cargo's metadata for the command that `nextest()` returns.
        let packages = self.package_arguments();
        let binaries = self.path("ci/binaries.json");
        let metadata = self.path("ci/metadata.json");
        commands.push(format!(
            "cargo nextest list --locked {packages} --tests --list-type binaries-only -T json >{binaries}"
        ));
        commands.push(format!("cargo metadata --locked --format-version 1 >{metadata}"));
        self.environment() + &commands.join("; ")
    }

    /// Returns a script that fails if the build had warnings. It compiles nothing, because cargo replays
    /// cached warnings.
    pub(crate) fn check_warnings(&self) -> String {
        // `! grep ^` prints any output, and fails if there is some.
        format!(
            "{}{} --quiet 2>&1 | (! grep ^)",
            self.environment(),
            self.compile()
        )
    }

    /// Returns the nextest command. It uses the saved list of binaries instead of running cargo, so it does
    /// not take the build directory's lock from other steps.
    pub(crate) fn nextest(&self) -> String {
        format!(
            "cargo nextest run --binaries-metadata {} --cargo-metadata {}",
            self.path("ci/binaries.json"),
            self.path("ci/metadata.json")
        )
    }

    pub(crate) fn xtask(&self) -> String {
        self.profile_path("xtask")
    }

    /// Returns a path in the target directory, quoted for the shell.
    pub(crate) fn path(&self, name: &str) -> String {
        shell_quote(&self.target.join(name).to_string_lossy())
    }

    fn compile(&self) -> String {
        format!(
            "cargo build --locked {} --bins --tests --profile test",
            self.package_arguments()
        )
    }

    fn package_arguments(&self) -> &str {
        self.packages.as_deref().unwrap_or("--workspace")
    }

    fn is_optimised(&self) -> bool {
        matches!(self.kind, Build::Optimised | Build::Simulations)
    }

    /// Returns the `export` commands that precede the cargo commands.
    fn environment(&self) -> String {
        if self.is_optimised() {
            format!(
                "{OPTIMISED_BUILD_ENV}export CARGO_TARGET_DIR={}; ",
                self.path("optimised")
            )
        } else {
            CLIPPY_WRAPPER_ENV.to_owned()
        }
    }

    /// Returns the quoted path of `name` in the build's output directory, or that directory if `name` is
    /// empty.
    fn profile_path(&self, name: &str) -> String {
        let directory = if self.is_optimised() {
            "optimised/debug"
        } else {
            "debug"
        };
        self.path(format!("{directory}/{name}").trim_end_matches('/'))
    }
}

/// Returns cargo's `-p` arguments for a subset of the workspace's crates.
fn arguments_selecting(crates: Vec<&str>) -> String {
    // The crate `FEATURES` depends on all others. Selecting it too gives the subset the same features as in a
    // build of the whole workspace.
    let names = [FEATURES].into_iter().chain(crates);
    let arguments: Vec<String> = names.map(|name| format!("-p {}", shell_quote(name))).collect();
    arguments.join(" ")
}

pub(crate) fn shell_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
