//! The REST clients read every response with one tolerant decoder (`hearth_service::rest::tolerance`), which
//! copes with the fields and enum variants of a newer server by reacting to serde's errors about them.
//!
//! These tests scan the clients' sources for the two ways to bypass the decoder: an "opaque" type, which
//! hides those errors, and a call that parses its response directly.

use std::collections::BTreeSet;
use std::path::PathBuf;

use quote::ToTokens;
use syn::{Fields, Item};

use crate::repo_root;

const SOURCES: [&str; 7] = [
    "crates/aegis/iam-client/src",
    "crates/flaredb/flaredb-client/src",
    "crates/flashdns/flashdns-client/src",
    "crates/kindling/kindling-client/src",
    "crates/monitor/monitor-client/src",
    "crates/monitor/monitor-core/src",
    "crates/plasmavmc/plasmavmc-client/src",
];

/// Types for which the decoder cannot tolerate unknown fields or variants, each with the reason why that is
/// harmless. For example, a client never has to decode a request.
const OPAQUE_TYPES: [(&str, &str); 11] = [
    ("Action", "the installer is strict"),
    ("Instruction", "the installer is strict"),
    ("Call", "a request"),
    ("Evaluations", "a request"),
    ("OsUpdate", "a request"),
    ("SimulatedChange", "a request"),
    ("VmConfig", "a request"),
    ("VolumeConfig", "a request"),
    ("Event", "the stream skips an event of an unknown kind"),
    ("RealmGroupKind", "stored"),
    ("TokenSource", "stored"),
];

/// Files that parse JSON without the decoder, each with a description of what it parses.
const DIRECT_PARSERS: [(&str, &str); 9] = [
    ("iam-client/src/feature_level.rs", "a stored record"),
    ("iam-client/src/http_client.rs", "OAuth's errors"),
    ("iam-client/src/projects/limits.rs", "stored records"),
    ("iam-client/src/snapshot.rs", "stored records"),
    ("kindling-client/src/manifest.rs", "a signed file"),
    ("plasmavmc-client/src/guard.rs", "a local file"),
    (
        "plasmavmc-client/src/settings.rs",
        "requests, and the agent protocol",
    ),
    ("plasmavmc-client/src/storage.rs", "requests"),
    ("plasmavmc-client/src/update.rs", "requests"),
];

fn source_files() -> Vec<PathBuf> {
    let mut pending = Vec::from(SOURCES.map(|path| repo_root().join(path)));
    let mut files = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if !path.ends_with("tests.rs") {
            files.push(path);
        }
    }
    files
}

/// Parses the items of a source file, leaving out tests and comments.
fn non_test_items(source: &str) -> Vec<Item> {
    let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
    let mut items = syn::parse_file(&Vec::from_iter(code).join("\n")).unwrap().items;
    items.retain(|item| !compact_text(item).starts_with("#[cfg(test)]"));
    items
}

/// Returns the tokens as text without any spaces, so that a search does not depend on formatting.
fn compact_text(tokens: &impl ToTokens) -> String {
    tokens.to_token_stream().to_string().replace(' ', "")
}

/// Returns the name of the type if the decoder cannot handle it: either it hides serde's "unknown field" and
/// "unknown variant" errors, or it is an enum with data, for which the decoder has no placeholder value.
fn opaque_type(item: &Item) -> Option<String> {
    let code = compact_text(item);
    let hides_errors = has_error_hiding_option(&code);
    match item {
        Item::Struct(structure) if code.contains("Deserialize") => {
            hides_errors.then(|| structure.ident.to_string())
        }
        Item::Enum(enumeration) if code.contains("Deserialize") => {
            let has_data = enumeration
                .variants
                .iter()
                .any(|variant| !matches!(variant.fields, Fields::Unit));
            (hides_errors || has_data).then(|| enumeration.ident.to_string())
        }
        // A manual `Deserialize` implementation may report errors in any form.
        Item::Impl(block) => {
            let (_, trait_path, _) = block.trait_.as_ref()?;
            let is_deserialize = compact_text(trait_path).contains("Deserialize<");
            is_deserialize.then(|| compact_text(&block.self_ty))
        }
        _ => None,
    }
}

/// Whether `code`, the compact text of a type, has a `#[serde(...)]` option that hides errors.
fn has_error_hiding_option(code: &str) -> bool {
    // A type that is parsed from a string has no fields, so that form of `try_from` is allowed.
    let code = code.replace("try_from=\"String\"", "");
    let option_lists = code
        .split("#[serde(")
        .skip(1)
        .filter_map(|rest| rest.split(")]").next());
    let mut option_names = option_lists
        .flat_map(|list| list.split(','))
        .filter_map(|option| option.split('=').next());
    option_names.any(|name| ["untagged", "tag", "try_from", "with", "deserialize_with"].contains(&name))
}

#[test]
fn every_wire_type_can_be_read_tolerantly() {
    let mut opaque_types = BTreeSet::new();
    for file in source_files() {
        opaque_types.extend(
            non_test_items(&std::fs::read_to_string(file).unwrap())
                .iter()
                .filter_map(opaque_type),
        );
    }
    assert_eq!(
        opaque_types,
        OPAQUE_TYPES.iter().map(|(name, _)| (*name).to_owned()).collect(),
        "a response needs derived structs and enums without data; list any other type with its reason"
    );
}

#[test]
fn no_call_bypasses_the_tolerant_decoder() {
    let mut parsing_files = BTreeSet::new();
    for file in source_files() {
        let code: String = non_test_items(&std::fs::read_to_string(&file).unwrap())
            .iter()
            .map(compact_text)
            .collect();
        // reqwest's own `Response::json` is never allowed.
        assert!(
            !code.contains(".json().await") && !code.contains(".json::<"),
            "{}",
            file.display()
        );
        // `serde_json` is allowed only in the listed files.
        if code.contains("serde_json::from_") {
            let path = file.strip_prefix(repo_root().join("crates")).unwrap();
            // `DIRECT_PARSERS` omits the first component, the service's directory.
            parsing_files.insert(path.iter().skip(1).collect::<PathBuf>());
        }
    }
    assert_eq!(
        parsing_files,
        DIRECT_PARSERS
            .iter()
            .map(|(path, _)| PathBuf::from(path))
            .collect(),
        "read responses with `RestClient::json` or `decode`"
    );
}

#[test]
fn the_check_finds_each_way_to_hide_an_error() {
    let source = r#"
        #[derive(Deserialize)] #[serde(deny_unknown_fields)] struct Strict { #[serde(flatten)] a: A }
        #[derive(Deserialize)] enum Closed { A, B }
        #[derive(Deserialize)] #[serde(untagged)] enum Untagged { A, B }
        #[derive(Deserialize)] enum Data { A(u8) }
        #[derive(Deserialize)] #[serde(try_from = "Value")] struct Converted {}
        #[derive(Deserialize)] struct Custom { #[serde(default, deserialize_with = "f")] a: A }
        impl<'de> Deserialize<'de> for Manual {}
    "#;
    let opaque_types = Vec::from_iter(non_test_items(source).iter().filter_map(opaque_type));
    assert_eq!(
        opaque_types,
        ["Untagged", "Data", "Converted", "Custom", "Manual"]
    );
}
