//! The workspace's crates and the dependencies between them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

#[derive(Debug)]
pub(super) struct Package {
    pub(super) name: String,
    /// The crate's directory, relative to the workspace.
    pub(super) directory: String,
    dependencies: BTreeSet<String>,
    dev_dependencies: BTreeSet<String>,
}

impl Package {
    /// Parses one entry of `packages` in the output of `cargo metadata`.
    fn parse(metadata: &Value, root: &Path) -> Option<Package> {
        let manifest = Path::new(metadata["manifest_path"].as_str()?);
        let directory = manifest.parent()?.strip_prefix(root).ok()?;
        let mut dependencies = BTreeSet::new();
        let mut dev_dependencies = BTreeSet::new();
        for entry in metadata["dependencies"].as_array()? {
            let Some(name) = entry["name"].as_str() else {
                continue;
            };
            if entry["kind"] == "dev" {
                dev_dependencies.insert(name.to_owned());
            } else {
                dependencies.insert(name.to_owned());
            }
        }
        Some(Package {
            name: metadata["name"].as_str()?.to_owned(),
            directory: directory.to_str()?.to_owned(),
            dependencies,
            dev_dependencies,
        })
    }

    /// Returns the path of `file` within this crate's directory, which must contain the file.
    pub(super) fn relative_path<'f>(&self, file: &'f str) -> &'f str {
        &file[self.directory.len() + 1..]
    }

    /// Returns the service that the crate belongs to, which is the `SERVICE` in `crates/SERVICE/NAME`.
    /// Returns `None` for the shared crates and the programs.
    fn service(&self) -> Option<&str> {
        let service = self.directory.strip_prefix("crates/")?.split('/').next()?;
        let is_shared = matches!(service, "base" | "platform");
        if is_shared { None } else { Some(service) }
    }

    /// Returns whether `other` belongs to another service, which this crate's tests then use only as a
    /// fixture. For example, nearly all tests run on the key-value store Chainfire without testing it. A test
    /// that does target another service says so in a `Covers:` line of its module comment.
    pub(super) fn uses_as_fixture(&self, other: &Package) -> bool {
        other.service().is_some() && other.service() != self.service()
    }
}

#[derive(Debug)]
pub(super) struct Packages(Vec<Package>);

impl Packages {
    pub(super) fn load() -> Result<Packages> {
        let output = Command::new("cargo")
            .args(["metadata", "--format-version", "1", "--no-deps"])
            .output()
            .context("cannot run cargo")?;
        ensure!(
            output.status.success(),
            "cargo metadata: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        let metadata: Value = serde_json::from_slice(&output.stdout)?;
        Packages::parse(&metadata).context("cannot read the output of cargo metadata")
    }

    fn parse(metadata: &Value) -> Option<Packages> {
        let root = Path::new(metadata["workspace_root"].as_str()?);
        let mut packages = vec![];
        for entry in metadata["packages"].as_array()? {
            packages.push(Package::parse(entry, root)?);
        }
        Some(Packages(packages))
    }

    /// Returns the innermost crate whose directory contains `file`.
    pub(super) fn owner(&self, file: &str) -> Option<&Package> {
        let owners = self
            .0
            .iter()
            .filter(|package| super::is_within(file, &package.directory));
        owners.max_by_key(|package| package.directory.len())
    }

    /// Returns `changed` and every crate that depends on it, directly or indirectly.
    pub(super) fn with_dependents<'a>(&'a self, changed: &'a Package) -> Vec<&'a Package> {
        // A breadth-first search, in which `dependents` is both the queue and the result.
        let mut dependents = vec![changed];
        let mut next = 0;
        while let Some(dependency) = dependents.get(next) {
            let users = self
                .0
                .iter()
                .filter(|user| user.dependencies.contains(&dependency.name));
            let unvisited: Vec<&Package> = users
                .filter(|user| !dependents.iter().any(|dependent| dependent.name == user.name))
                .collect();
            dependents.extend(unvisited);
            next += 1;
        }
        dependents
    }

    /// Returns the crates that have `changed` as a dev-dependency.
    pub(super) fn dev_dependents<'a>(&'a self, changed: &'a Package) -> impl Iterator<Item = &'a Package> {
        self.0
            .iter()
            .filter(|user| user.dev_dependencies.contains(&changed.name))
    }
}
