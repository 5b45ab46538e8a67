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
/// The installer is exempt because it runs in its own image.
const EXEMPT_DIR: &str = "/kindling-installer/";

/// `list` is the text of `packaging/host-programs`, whose rows begin with a name and a semicolon.
pub(super) fn check(path: &str, source: &str, list: &str) -> Vec<Finding> {
    let is_product = (path.starts_with("crates/") || path.starts_with("bin/")) && path.contains("/src/");
    if !is_product || path.contains("tests") || test_env::is_support_file(path) || path.contains(EXEMPT_DIR) {
        return vec![];
    }
    // Leave out the unit tests at the end of the file.
    let end = ["\nmod tests {", "\npub(crate) mod tests {"]
        .into_iter()
        .find_map(|start| source.find(start));
    let code = &source[..end.unwrap_or(source.len())];
    let is_listed = |name: &str| {
        list.lines()
            .any(|row| row.split(';').next().map(str::trim) == Some(name))
    };
    // Pair the text before each quote with the text after it.
    let literals = code.split_inclusive('"').zip(code.split('"').skip(1));
    let program_names = literals.filter_map(|(before, literal)| {
        let before: String = before.split_whitespace().collect();
        let is_call = CALL_PREFIXES.iter().any(|call| before.ends_with(call))
            && !before.ends_with("clap::Command::new(\"");
        // The RBD code starts Ceph's tools through its own `run` method.
        let is_ceph_call = path.contains("/rbd/") && before.ends_with(".run(\"");
        if !is_call && !is_ceph_call {
            return None;
        }
        let program_path = literal.split(' ').next()?;
        let name = program_path.rsplit('/').next()?;
        // A name with a format placeholder is known only at run time.
        (!name.contains('{')).then_some(name)
    });
    program_names
        .filter(|name| !is_listed(name))
        .map(|name| format!("{path} runs `{name}`; add it to packaging/host-programs"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_only_unlisted_programs_in_product_code() {
        let source = "Command::new(\"/bin/ip\"); ip::run(\n &format!(\"ethtool -K {x}\"));\nmod tests { Command::new(\"sleep\") }";
        let findings_for = |path| check(path, source, "ip ; required");
        assert_eq!(
            findings_for("bin/a/src/b.rs"),
            ["bin/a/src/b.rs runs `ethtool`; add it to packaging/host-programs"]
        );
        assert!(findings_for("bin/a/build.rs").is_empty());
    }
}
