//! Checks that every end-to-end scenario declares what it covers, and that every product crate is covered.
//!
//! A scenario file has a `Covers:` line in its header, which lists its subjects: crates, modules or paths.
//! `./test --changed` selects scenarios by these subjects.

use hearth_ci::Subject;

use super::finding::Finding;
use super::layers;

/// A Rust file of the workspace.
pub(super) struct SourceFile {
    pub(super) package: String,
    /// Path relative to the workspace root.
    pub(super) path: String,
    /// Path relative to the crate's directory.
    pub(super) path_in_package: String,
    pub(super) text: String,
}

/// Checks the scenarios' headers. `exists` reports whether a file or directory exists in the workspace.
pub(super) fn check(sources: &[SourceFile], exists: impl Fn(&str) -> bool) -> Vec<Finding> {
    let mut findings = vec![];
    // Start with all product crates, and remove each one that a scenario covers. `dedup` is enough, because
    // the files of one crate are adjacent.
    let mut uncovered: Vec<&str> = sources.iter().map(|source| source.package.as_str()).collect();
    uncovered.dedup();
    uncovered.retain(|name| layers::is_product(name));
    for source in sources {
        let path = &source.path;
        let subjects = hearth_ci::subjects(&source.text);
        let is_scenario = hearth_ci::is_scenario(path, &source.text);
        if is_scenario && subjects.is_empty() {
            findings.push(format!(
                "{path} has tests but no `//! Covers:` header; name the crates that they test"
            ));
        }
        // A crate's asynchronous integration tests may have the header too.
        let has_async_tests = source.text.contains("#[tokio::test");
        if !subjects.is_empty() && !is_scenario && !has_async_tests {
            findings.push(format!(
                "{path} has a `//! Covers:` header but no test; move it to the file with the tests"
            ));
        }
        for subject in subjects {
            let is_known = match &subject {
                Subject::Crate(name) => sources.iter().any(|file| file.package == *name),
                Subject::Module { .. } => sources
                    .iter()
                    .any(|file| subject.is_module_of(&file.package, &file.path_in_package)),
                Subject::Path(path) => exists(path),
            };
            if !is_known {
                findings.push(format!("{path} covers `{subject}`, which does not exist"));
            }
            if is_scenario {
                uncovered.retain(|name| subject.package() != Some(name));
            }
        }
    }
    let advice = "name it in the `//! Covers:` header of the scenarios that test it";
    for name in uncovered {
        findings.push(format!("no end-to-end scenario covers `{name}`; {advice}"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a workspace with the product crate `iam-app`, the test support crate `testkit`, the directory
    /// `sdk`, and one scenario file with the given text.
    fn findings(scenario: &str) -> String {
        let file = |package: &str, path: &str, text: &str| SourceFile {
            package: package.to_owned(),
            path: path.to_owned(),
            path_in_package: "src/store.rs".to_owned(),
            text: text.to_owned(),
        };
        let sources = [
            file("iam-app", "crates/iam-app/src/store.rs", ""),
            file("testkit", "crates/testkit/src/store.rs", ""),
            file("hearth-tests", "tests/security/a.rs", scenario),
        ];
        check(&sources, |path| path == "sdk").join("\n")
    }

    #[test]
    fn headers_and_crates_must_match() {
        assert_eq!(findings("//! Covers: iam-app::store, sdk/\n#[test]"), "");
        let cases = [
            ("#[test]", "no `//! Covers:` header"),
            (
                "//! Covers: sdk/\n#[test]",
                "no end-to-end scenario covers `iam-app`",
            ),
            ("//! Covers: iam-app", "but no test"),
            (
                "//! Covers: iam-app, iam-ap\n#[test]",
                "`iam-ap`, which does not exist",
            ),
            (
                "//! Covers: iam-app::stor\n#[test]",
                "`iam-app::stor`, which does not exist",
            ),
            (
                "//! Covers: iam-app, skd/\n#[test]",
                "`skd/`, which does not exist",
            ),
        ];
        for (scenario, expected) in cases {
            assert!(
                findings(scenario).contains(expected),
                "{scenario}: {}",
                findings(scenario)
            );
        }
    }
}
