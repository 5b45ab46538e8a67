//! Checks that every test that runs only in `./test --full` is listed in the expected skips. Running the test
//! itself would not reveal a missing entry.

use super::finding::Finding;

pub(super) const EXPECTED_SKIPS_FILE: &str = ".config/expected-skips.txt";
/// The call with which a test skips itself below the full level. Its argument says what is skipped. The text
/// is split so that this file does not match its own check.
const CALL: &str = concat!("requires_full", "(");

pub(super) fn check(path: &str, source: &str, list: &str) -> Vec<Finding> {
    let mut findings = vec![];
    for after_call in source.split(CALL).skip(1) {
        let Some(subject) = leading_string_literal(after_call) else {
            continue;
        };
        let reason = format!("{subject} runs in ./test --full");
        let is_listed = list.lines().any(|line| line.trim() == reason);
        if !is_listed {
            findings.push(format!(
                "{path} skips a test; add `{reason}` to {EXPECTED_SKIPS_FILE}"
            ));
        }
    }
    findings
}

fn leading_string_literal(code: &str) -> Option<&str> {
    let after_quote = code.trim_start().strip_prefix('"')?;
    after_quote.split('"').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_only_unlisted_literal_reasons() {
        // "Ceph" is listed and "a rack" is not. The third call has no literal, and `f` is another function.
        let source = format!("{CALL}\"Ceph\"); {CALL}\n    \"a rack\",\n); {CALL}&reason); f(\"other\")");
        assert_eq!(
            check("a.rs", &source, "[below full]\r\nCeph runs in ./test --full\r\n"),
            ["a.rs skips a test; add `a rack runs in ./test --full` to .config/expected-skips.txt"]
        );
    }
}
