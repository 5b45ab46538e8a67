//! Checks that manifests inherit lints and versions from the workspace, and that every third-party crate is
//! documented.

use anyhow::{Context, Result};
use toml::{Table, Value};

use super::finding::Finding;

/// Whether the value is a table with `workspace = true`.
fn is_inherited(value: &Value) -> bool {
    value.get("workspace").and_then(Value::as_bool) == Some(true)
}

/// Checks one crate's Cargo.toml.
pub(crate) fn check(name: &str, manifest: &str) -> Result<Vec<Finding>> {
    let table: Table = toml::from_str(manifest).with_context(|| format!("Cargo.toml of {name}"))?;
    let mut findings = vec![];
    if !table.get("lints").is_some_and(is_inherited) {
        findings.push(format!("`{name}`: Cargo.toml lacks `[lints] workspace = true`"));
    }
    for field in ["version", "edition", "license"] {
        let value = table.get("package").and_then(|package| package.get(field));
        if !value.is_some_and(is_inherited) {
            findings.push(format!("`{name}`: package.{field} is not the workspace's"));
        }
    }

    // Dependencies are listed at the top level, and in each `[target.'cfg(...)']` table.
    let mut sections = vec![&table];
    if let Some(targets) = table.get("target").and_then(Value::as_table) {
        sections.extend(targets.values().filter_map(Value::as_table));
    }
    for section in sections {
        for kind in ["dependencies", "dev-dependencies", "build-dependencies"] {
            let Some(dependencies) = section.get(kind).and_then(Value::as_table) else {
                continue;
            };
            for (dependency, value) in dependencies {
                if !is_inherited(value) {
                    findings.push(format!(
                        "`{name}`: {kind}.{dependency} states its own version; versions stand in the root Cargo.toml"
                    ));
                }
            }
        }
    }
    Ok(findings)
}

/// Reports dependencies in the root manifest that come from git or have no row in docs/dependencies.md.
pub(crate) fn check_dependencies_documented(workspace: &str, document: &str) -> Result<Vec<Finding>> {
    let table: Table = toml::from_str(workspace).context("root Cargo.toml")?;
    let dependencies = table
        .get("workspace")
        .and_then(|section| section.get("dependencies"))
        .and_then(Value::as_table)
        .context("the root Cargo.toml has no [workspace.dependencies]")?;
    let mut findings = vec![];
    for (name, value) in dependencies {
        if value.get("git").is_some() {
            findings.push(format!(
                "dependency `{name}` comes from git: only registry releases are allowed"
            ));
        }
        let is_workspace_crate = value.get("path").is_some();
        let quoted_name = format!("`{name}`");
        let has_row = document
            .lines()
            .any(|line| line.starts_with('|') && line.contains(&quoted_name));
        if !is_workspace_crate && !has_row {
            findings.push(format!("dependency `{name}` has no line in docs/dependencies.md"));
        }
    }
    Ok(findings)
}
