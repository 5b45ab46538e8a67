//! Each test builds a chain of files, and lets the last one refer back to the first.

use super::{Finding, MAX_CYCLE_FILES, SourceFile, check};

fn source(name: &str, text: String) -> SourceFile {
    let path = format!("src/{name}.rs");
    SourceFile {
        package: "example".to_owned(),
        path_in_package: path.clone(),
        path,
        text,
    }
}

/// Checks a crate with `length` modules, in which `m1` imports from `m2`, and so on. Module `mN` defines
/// `ItemN`, and the last module also contains `last_code`.
fn check_chain(length: usize, last_code: &str) -> Vec<Finding> {
    // The root re-exports `Item1` by an alias and by a glob. It also uses the item, so it depends on `m1`.
    let mut root = "pub use m1::Item1 as First; pub use m1::*; struct Root(First);".to_owned();
    let mut sources = vec![];
    for index in 1..=length {
        let next = index + 1;
        let code = if index == length {
            last_code.to_owned()
        } else {
            format!("use crate::m{next}::Item{next};")
        };
        root += &format!("mod m{index};");
        sources.push(source(
            &format!("m{index}"),
            format!("pub struct Item{index}; {code}"),
        ));
    }
    // The root is `main.rs`, which shows that a program's modules are checked even if there is a library.
    sources.push(source("lib", String::new()));
    sources.push(source("main", root));
    check(&sources).unwrap()
}

#[test]
fn a_cycle_is_reported_only_above_the_limit() {
    // Each of these refers to `m1`, and so closes the cycle.
    let references = [
        "use crate::m1::Item1;",
        "use super::{m1::{self as first},};",
        "use crate::m1::*;",
        "use crate::First;",
        "struct S { #[cfg(test)] a: u8, b: crate::m1::Item1 }",
        "use crate::Item1;",
        "fn f() { call!(crate::m1::Item1::new()); }",
        "pub use crate::m1::Item1; fn f(_: Item1) {}",
        "#[cfg(test)] mod tests; use crate::m1::Item1;",
    ];
    for code in references {
        assert!(check_chain(MAX_CYCLE_FILES, code).is_empty(), "{code}");
        let findings = check_chain(MAX_CYCLE_FILES + 1, code);
        assert_eq!(findings.len(), 1, "{code}");
        assert!(findings[0].starts_with("6 files"), "{findings:?}");
    }
}

#[test]
fn an_import_from_the_parent_counts() {
    // The cycle runs through the root, which makes it one file longer than the limit.
    let findings = check_chain(MAX_CYCLE_FILES, "use super::Root;");
    assert!(findings[0].contains("src/main.rs"), "{findings:?}");
}

#[test]
fn tests_comments_reexports_and_other_crates_close_no_cycle() {
    let non_references = [
        "#[cfg(test)] mod tests { use crate::m1::Item1; }",
        "/// See [`crate::m1::Item1`].\nfn f() {}",
        "pub(crate) use crate::m1::Item1;",
        "use other::m1::Item1; use log::log;",
    ];
    for code in non_references {
        assert!(check_chain(MAX_CYCLE_FILES + 1, code).is_empty(), "{code}");
    }
}
