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
    fn parse(metadata: &Value, root: &Path) -> Option<Package> {
        let manifest = Path::new(metadata["manifest_path"].as_str()?);
        let dependencies = metadata["dependencies"].as_array()?;
        let names = |is_dev: bool| {
            let of_kind = dependencies
                .iter()
                .filter(|entry| (entry["kind"] == "dev") == is_dev);
            of_kind
                .filter_map(|entry| Some(entry["name"].as_str()?.to_owned()))
                .collect()
        };
        Some(Package {
            name: metadata["name"].as_str()?.to_owned(),
            directory: manifest.parent()?.strip_prefix(root).ok()?.to_str()?.to_owned(),
            dependencies: names(false),
            dev_dependencies: names(true),
        })
    }

    /// Returns the service that the crate belongs to, or `None` for the shared crates and the programs.
    fn service(&self) -> Option<&str> {
        let service = self.directory.strip_prefix("crates/")?.split('/').next()?;
        let is_shared = matches!(service, "base" | "platform");
        (!is_shared).then_some(service)
    }

    /// Returns whether `other` belongs to another service, which this crate's tests then use only as a
    /// fixture. For example, nearly all tests run on a Chainfire without testing it. A test that does target
    /// another service names it in a `Covers:` header.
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
        let parse = || {
            let root = Path::new(metadata["workspace_root"].as_str()?);
            let packages = metadata["packages"].as_array()?.iter();
            packages
                .map(|package| Package::parse(package, root))
                .collect::<Option<Vec<_>>>()
        };
        parse()
            .map(Packages)
            .context("cannot read the output of cargo metadata")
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
