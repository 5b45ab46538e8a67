//! Tests of the tidy checks. The valid fixture has no findings, and each test breaks one rule. Invariants are
//! numbered as in ARCHITECTURE.md.

use super::{layers, manifests, sizes, sources};

/// Returns a small valid workspace in the format of `cargo metadata --no-deps`.
fn valid_metadata() -> serde_json::Value {
    serde_json::from_str(include_str!("../../fixtures/sound.json")).unwrap()
}

/// The kinds of dependencies, as `cargo metadata` writes them.
const NORMAL: Option<&str> = None;
const DEV: Option<&str> = Some("dev");

/// Adds one dependency to the valid fixture, and returns the findings of the layer check.
fn findings_after_adding(package: &str, dependency: &str, kind: Option<&str>) -> Vec<String> {
    let mut metadata = valid_metadata();
    let packages = metadata["packages"].as_array_mut().unwrap();
    let entry = packages
        .iter_mut()
        .find(|entry| entry["name"] == package)
        .unwrap();
    entry["dependencies"]
        .as_array_mut()
        .unwrap()
        .push(serde_json::json!({"name": dependency, "kind": kind}));
    layers::check(&layers::parse(&metadata.to_string()).unwrap())
}

#[track_caller]
fn assert_violation(package: &str, dependency: &str, expected: &str) {
    let findings = findings_after_adding(package, dependency, NORMAL);
    assert!(
        findings.iter().any(|finding| finding.contains(expected)),
        "{package} -> {dependency}: {findings:?}"
    );
}

#[test]
fn valid_fixture_has_no_findings() {
    let packages = layers::parse(&valid_metadata().to_string()).unwrap();
    assert!(packages.len() > 10);
    assert_eq!(layers::check(&packages), Vec::<String>::new());
}

#[test]
fn a_base_crate_depends_only_on_base_crates() {
    // Moves the given crates of the fixture into `crates/base`. There, `iam-authn` depends on `hearth-types`.
    let findings_with_base = |base_crates: &[&str]| {
        let mut packages = layers::parse(&valid_metadata().to_string()).unwrap();
        for package in &mut packages {
            if base_crates.contains(&package.name.as_str()) {
                package.manifest = format!("/x/crates/base/{}/Cargo.toml", package.name).into();
            }
        }
        layers::check_base_directory(&packages, "/x".as_ref())
    };
    assert!(findings_with_base(&["iam-authn", "hearth-types"]).is_empty());
    assert!(findings_with_base(&["iam-authn"])[0].contains("`iam-authn` -> `hearth-types`"));
}

#[test]
fn code_after_a_test_only_statement_is_still_checked() {
    let source = "fn f() {\n    #[cfg(test)]\n    trace();\n    Instant::now();\n}\n";
    assert_eq!(sources::check_purity("a.rs", source).len(), 1);
}

#[test]
fn invariant_1_rejects_upward_dependency() {
    assert_violation("hearth-types", "hearth-service", "points up");
    assert_violation("hearth-service", "chainfire-client", "points up");
    assert_violation("chainfire-client", "chainfire-server", "points up");
    assert_violation("chainfire-core", "kv-engine", "points up");
    assert_violation("plasmavmc-server", "xtask", "points up");
}

#[test]
fn invariant_1_rejects_overlong_chain() {
    // Each of these eight crates depends on the next. The limit is seven.
    let names = [
        "hearth",
        "iam-client",
        "chainfire-client",
        "raft-host",
        "kv-engine",
        "hearth-service",
        "iam-authz",
        "iam-authn",
    ];
    let mut packages = vec![];
    for (index, name) in names.iter().enumerate() {
        let next = names.get(index + 1);
        let dependencies: Vec<_> = next
            .iter()
            .map(|name| serde_json::json!({"name": name, "kind": null}))
            .collect();
        packages.push(
            serde_json::json!({"name": name, "manifest_path": "/x/Cargo.toml", "dependencies": dependencies}),
        );
    }
    let metadata = serde_json::json!({ "packages": packages }).to_string();
    let findings = layers::check(&layers::parse(&metadata).unwrap());
    assert!(
        findings
            .iter()
            .any(|finding| finding.contains("chain of 8 crates")),
        "{findings:?}"
    );
}

#[test]
fn invariant_1_rejects_crate_missing_from_layer_table() {
    let metadata = r#"{"packages":[{"name":"common","manifest_path":"/x/Cargo.toml","dependencies":[]}]}"#;
    let findings = layers::check(&layers::parse(metadata).unwrap());
    assert!(
        findings
            .iter()
            .any(|finding| finding.contains("not in the layer table")),
        "{findings:?}"
    );
}

#[test]
fn invariant_2_rejects_impure_dependency_of_a_core() {
    for impure_crate in ["tokio", "tonic", "axum", "rand", "getrandom", "nix", "reqwest"] {
        assert_violation("chainfire-core", impure_crate, "is pure");
    }
    assert_violation("hearth-types", "tokio", "is pure");
    assert_eq!(
        findings_after_adding("chainfire-core", "tokio", DEV),
        Vec::<String>::new()
    );
}

#[test]
fn invariant_2_rejects_io_in_a_core() {
    for line in [
        "let now = SystemTime::now();",
        "let t = std::time::Instant::now();",
        "std::fs::read(path)",
        "let s = std::net::TcpStream::connect(a)",
        "let r: u8 = rand::random();",
        "async fn step() {}",
    ] {
        let text = format!("fn f() {{\n    {line}\n}}\n");
        assert_eq!(sources::check_purity("core.rs", &text).len(), 1, "{line}");
    }
}

#[test]
fn invariant_2_ignores_address_types_comments_and_test_modules() {
    let clean = "use std::net::Ipv4Addr;\n// SystemTime::now() is the shell's\nfn f(now: u64) {}\n";
    assert_eq!(sources::check_purity("core.rs", clean), Vec::<String>::new());
    let in_tests = "fn f() {}\n#[cfg(test)]\nmod tests {\n    use std::fs;\n}\nfn g() {}\n";
    assert_eq!(sources::check_purity("core.rs", in_tests), Vec::<String>::new());
}

#[test]
fn code_after_a_test_module_is_still_checked() {
    let source = "#[cfg(test)]\nmod tests;\nfn g() { std::fs::read(p) }\n";
    assert_eq!(sources::check_purity("core.rs", source).len(), 1);
}

#[test]
fn invariant_3_rejects_dependency_on_service_internals() {
    assert_violation("plasmavmc-server", "iam-authz", "another one's -client only");
    assert_violation("flashdns-server", "chainfire-core", "another one's -client only");
    assert_violation("iam-server", "chainfire-server", "servers are processes");
    assert_violation(
        "chainfire-server",
        "iam-client",
        "Chainfire knows nothing of Aegis",
    );
    assert_violation(
        "chainfire-client",
        "iam-client",
        "Chainfire knows nothing of Aegis",
    );
    assert_violation("hearth", "plasmavmc-server", "clients only");
}

/// Returns the findings for a space-separated list of crates in which each depends on the next.
fn findings_of_chain(chain: &str) -> String {
    let names = Vec::from_iter(chain.split(' '));
    let packages = names.iter().enumerate().map(|(index, name)| {
        let next = Vec::from_iter(names.get(index + 1).map(|name| serde_json::json!({"name": name})));
        serde_json::json!({"name": name, "manifest_path": "/x", "dependencies": next})
    });
    let metadata = serde_json::json!({"packages": Vec::from_iter(packages)});
    layers::check(&layers::parse(&metadata.to_string()).unwrap()).join("\n")
}

#[test]
fn server_parts_are_private_and_count_once_in_a_chain() {
    // These are nine crates, but the server and its two parts count as one, which gives the limit of seven.
    let longest_allowed = "hearthd plasmavmc-server plasmavmc-vms plasmavmc-store iam-client chainfire-client \
                 hearth-node hearth-service hearth-macros";
    assert_eq!(findings_of_chain(longest_allowed), "");
    assert!(findings_of_chain(&format!("{longest_allowed} hearth-types")).contains("chain of 8"));

    // `hearthd` and a server's simulation may depend on a part of that server. These others may not.
    assert_eq!(findings_of_chain("hearthd plasmavmc-hub"), "");
    assert_eq!(findings_of_chain("chainfire-sim chainfire-member"), "");
    for dependent in ["plasmavmc-agent", "plasmavmc-client", "iam-app", "hearth"] {
        assert_ne!(
            findings_of_chain(&format!("{dependent} plasmavmc-store")),
            "",
            "{dependent}"
        );
    }
}

#[test]
fn reports_unit_tests_that_would_never_run() {
    for source in ["    #[test]\n", "#[tokio::test(start_paused = true)]\n"] {
        assert!(sources::check_tests_can_run("a.rs", source, "[lib]\ntest = false\n").is_some());
        assert!(sources::check_tests_can_run("a.rs", source, "[lib]\ndoctest = false\n").is_none());
    }
}

#[test]
fn only_xtask_may_depend_on_a_simulation() {
    assert_violation("hearthd", "chainfire-sim", "for xtask only");
}

#[test]
fn test_support_crates_are_dev_dependencies_only() {
    assert_violation("raft-host", "testkit", "dev-dependency only");
    assert_violation("raft-host", "test-env", "dev-dependency only");
    assert_eq!(
        findings_after_adding("raft-host", "testkit", DEV),
        Vec::<String>::new()
    );
}

#[test]
fn manifests_take_lints_and_versions_from_the_workspace() {
    let valid = "[package]\nname='a'\nversion.workspace=true\nedition.workspace=true\nlicense.workspace=true\n\
                 [lints]\nworkspace=true\n[dependencies]\nserde.workspace=true\n";
    assert_eq!(manifests::check("a", valid).unwrap(), Vec::<String>::new());
    let violations = [
        ("serde.workspace=true", "serde='1'", "states its own version"),
        ("[lints]\nworkspace=true\n", "", "lacks `[lints]"),
        ("edition.workspace=true", "edition='2021'", "package.edition"),
    ];
    for (from, to, expected) in violations {
        let findings = manifests::check("a", &valid.replace(from, to)).unwrap();
        assert!(
            findings.iter().any(|finding| finding.contains(expected)),
            "{expected}: {findings:?}"
        );
    }
}

#[test]
fn third_party_crates_must_be_documented() {
    let root = "[workspace.dependencies]\nserde='1'\nbytes='1'\nours={path='x'}\nbad={git='y'}\n";
    let document = "| `serde` | why | who | how |\n| `bad` | | | |\n";
    let findings = manifests::check_dependencies_documented(root, document).unwrap();
    assert_eq!(findings.len(), 2, "{findings:?}");
    assert!(
        findings
            .iter()
            .any(|finding| finding.contains("`bytes` has no line"))
    );
    assert!(
        findings
            .iter()
            .any(|finding| finding.contains("`bad` comes from git"))
    );
}

#[test]
fn crate_header_must_have_all_sections() {
    let valid = "//! Places guests on nodes by capacity.\n//!\n//! Does not know: the network.\n\
                 //! Entry points: `place`.\n//! Invariants: never oversubscribes.\n\npub fn place() {}\n";
    assert_eq!(sources::check_header("a", valid), Vec::<String>::new());
    for word in ["Does not know", "Entry points", "Invariants"] {
        assert_eq!(
            sources::check_header("a", &valid.replace(word, "x")).len(),
            1,
            "{word}"
        );
    }
    assert_eq!(sources::check_header("a", "//! skeleton\n").len(), 1);
}

#[test]
fn to_do_must_name_an_issue() {
    let marker = concat!("TO", "DO");
    assert_eq!(
        sources::check_to_dos("a.rs", &format!("// {marker}: later")).len(),
        1
    );
    assert_eq!(
        sources::check_to_dos("a.rs", &format!("// {marker}(#12): later")),
        Vec::<String>::new()
    );
}

#[test]
fn function_lengths_are_measured_by_indentation() {
    let text = "pub(crate) fn one() {\n    a();\n}\n\nimpl X {\n    async fn two(\n        a: u8,\n    ) {\n        b();\n    }\n}\n";
    assert_eq!(
        sizes::function_lengths(text),
        [("one".to_owned(), 3), ("two".to_owned(), 5)]
    );
}
