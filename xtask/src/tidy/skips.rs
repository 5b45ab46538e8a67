//! Checks that every test that runs only in `./test --full` is listed in the expected skips. Running the test
//! itself would not reveal a missing entry.

use super::finding::Finding;

pub(super) const EXPECTED_SKIPS_FILE: &str = ".config/expected-skips.txt";
/// The text is split so that this file does not match its own check.
const CALL: &str = concat!("requires_full", "(");

pub(super) fn check(path: &str, source: &str, list: &str) -> Vec<Finding> {
    let arguments = source.split(CALL).skip(1);
    arguments
        .filter_map(|rest| rest.trim_start().strip_prefix('"')?.split('"').next())
        .map(|subject| format!("{subject} runs in ./test --full"))
        .filter(|reason| !list.lines().any(|line| line.trim() == reason))
        .map(|reason| format!("{path} skips a test; add `{reason}` to {EXPECTED_SKIPS_FILE}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_only_unlisted_literal_reasons() {
        let source = format!("{CALL}\"Ceph\"); {CALL}\n    \"a rack\",\n); {CALL}&reason); f(\"other\")");
        assert_eq!(
            check("a.rs", &source, "[below full]\r\nCeph runs in ./test --full\r\n"),
            ["a.rs skips a test; add `a rack runs in ./test --full` to .config/expected-skips.txt"]
        );
    }
}
