//! Checks that `hearth-features` lists every dependency of the other crates, with all the features that they
//! enable. If one is missing, building a subset of the workspace recompiles third-party crates.

use super::finding::Finding;
use super::layers::Package;

const FEATURES_CRATE: &str = "hearth-features";

pub(super) fn check(packages: &[Package]) -> Vec<Finding> {
    let listed = packages.iter().filter(|package| package.name == FEATURES_CRATE);
    let listed: Vec<_> = listed.flat_map(|package| &package.dependencies).collect();
    let mut findings = vec![];
    for dependency in packages.iter().flat_map(|package| &package.dependencies) {
        let is_listed = listed.iter().any(|entry| {
            entry.name == dependency.name
                && dependency
                    .features
                    .iter()
                    .all(|name| entry.features.contains(name))
        });
        let is_for_tests_on_linux = dependency.kind.as_deref() != Some("build")
            && dependency.target.as_deref() != Some("cfg(windows)");
        if is_for_tests_on_linux && !is_listed {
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
        assert_eq!(names, ["b", "c"]);
    }
}
