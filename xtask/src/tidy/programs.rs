//! Checks that every external program that the product runs by a literal name is listed in
//! `packaging/host-programs`.

use super::finding::Finding;

/// Source text that precedes a program's name, with whitespace removed.
const CALL_PREFIXES: [&str; 7] = [
    "Command::new(\"",
    "find_program(\"",
    "ip::run(\"",
    "ip::run(&format!(\"",
    "ip::try_all(\"",
    "run(job,\"",
    "constPROGRAM:&str=\"",
];
/// The installer and the containers' init are exempt because they run in their own images.
const EXEMPT_DIRS: [&str; 2] = ["/kindling-installer/", "/plasmavmc-init/"];

/// `list` is the text of `packaging/host-programs`, whose rows begin with a name and a semicolon.
pub(super) fn check(path: &str, source: &str, list: &str) -> Vec<Finding> {
    let is_product = (path.starts_with("crates/") || path.starts_with("bin/")) && path.contains("/src/");
    let is_exempt = EXEMPT_DIRS.iter().any(|directory| path.contains(directory));
    if !is_product || path.contains("tests") || test_env::is_support_file(path) || is_exempt {
        return vec![];
    }
    let is_listed = |name: &str| {
        list.lines()
            .any(|row| row.split(';').next().map(str::trim) == Some(name))
    };
    // The RBD code starts Ceph's tools through its own `run` method.
    let is_rbd_code = path.contains("/rbd/");
    let code = without_unit_tests(source);

    // Pair the text up to each quote with the text that follows the quote. Closing quotes are paired too, but
    // they never follow a call prefix.
    let pairs = code.split_inclusive('"').zip(code.split('"').skip(1));
    let mut findings = vec![];
    for (before, literal) in pairs {
        let before: String = before.split_whitespace().collect();
        let is_call = CALL_PREFIXES.iter().any(|call| before.ends_with(call))
            && !before.ends_with("clap::Command::new(\"");
        let is_ceph_call = is_rbd_code && before.ends_with(".run(\"");
        if !is_call && !is_ceph_call {
            continue;
        }
        let name = program_name(literal);
        // A name with a format placeholder is known only at run time.
        if !name.contains('{') && !is_listed(name) {
            findings.push(format!("{path} runs `{name}`; add it to packaging/host-programs"));
        }
    }
    findings
}

/// Cuts off the unit tests at the end of a file.
fn without_unit_tests(source: &str) -> &str {
    let tests_start = ["\nmod tests {", "\npub(crate) mod tests {"]
        .into_iter()
        .find_map(|start| source.find(start));
    &source[..tests_start.unwrap_or(source.len())]
}

/// Returns the program's name in a command line: `ip` for `/bin/ip link show`.
fn program_name(command_line: &str) -> &str {
    let program_path = command_line.split(' ').next().unwrap_or_default();
    program_path.rsplit('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_only_unlisted_programs_in_product_code() {
        // `ip` is listed, `ethtool` is not, and `sleep` is run only by the unit tests.
        let source = "Command::new(\"/bin/ip\"); ip::run(\n &format!(\"ethtool -K {x}\"));\nmod tests { Command::new(\"sleep\") }";
        let findings_for = |path| check(path, source, "ip ; required");
        assert_eq!(
            findings_for("bin/a/src/b.rs"),
            ["bin/a/src/b.rs runs `ethtool`; add it to packaging/host-programs"]
        );
        assert!(findings_for("bin/a/build.rs").is_empty());
    }
}
