//! Checks that `hearth-features` lists every dependency of the other crates, with all the features that they
//! enable. If one is missing, building a subset of the workspace recompiles third-party crates.

use super::finding::Finding;
use super::layers::{Dependency, Package};

const FEATURES_CRATE: &str = "hearth-features";

pub(super) fn check(packages: &[Package]) -> Vec<Finding> {
    let features_crate = packages.iter().filter(|package| package.name == FEATURES_CRATE);
    let entries: Vec<_> = features_crate.flat_map(|package| &package.dependencies).collect();
    let mut findings = vec![];
    for dependency in packages.iter().flat_map(|package| &package.dependencies) {
        // Cargo resolves the features of build dependencies separately, and the tests run only on Linux.
        let is_exempt = dependency.kind.as_deref() == Some("build")
            || dependency.target.as_deref() == Some("cfg(windows)");
        let is_listed = entries.iter().any(|entry| covers(entry, dependency));
        if !is_exempt && !is_listed {
            findings.push(format!(
                "xtask/features/Cargo.toml must list `{}` with the features {:?}",
                dependency.name, dependency.features
            ));
        }
    }
    findings.sort();
    findings.dedup();
    findings
}

/// Whether `entry` is the same crate as `dependency`, with at least its features.
fn covers(entry: &Dependency, dependency: &Dependency) -> bool {
    let has_all_features = dependency
        .features
        .iter()
        .all(|name| entry.features.contains(name));
    entry.name == dependency.name && has_all_features
}

#[cfg(test)]
mod tests {
    use super::super::layers;
    use super::*;

    #[test]
    fn reports_missing_dependencies_and_features() {
        let metadata = r#"{"packages": [
            {"name": "hearth-features", "manifest_path": "", "dependencies": [{"name": "a"}, {"name": "b"}]},
            {"name": "user", "manifest_path": "", "dependencies": [
                {"name": "a"}, {"name": "b", "features": ["x"]}, {"name": "c"}, {"name": "d", "kind": "build"}]}]}"#;
        let findings = check(&layers::parse(metadata).unwrap());
        let names: Vec<&str> = findings
            .iter()
            .filter_map(|text| text.split('`').nth(1))
            .collect();
        // `b` lacks a feature and `c` is missing. `d` is a build dependency.
        assert_eq!(names, ["b", "c"]);
    }
}
