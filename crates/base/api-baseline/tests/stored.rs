//! Checks that the feature tables match the stored types in the sources, and that the upgrade notes match the
//! tables. A feature table has one row for each change since the previous release, and a row lists the stored
//! types and fields that the change adds.

use std::collections::BTreeSet;
use std::fs;

use api_baseline::{PREVIOUS_RELEASE, baseline, stored};

use crate::repo_root;

#[test]
fn every_new_stored_field_has_a_row() {
    let previous = baseline(PREVIOUS_RELEASE, "stored").unwrap();
    let added = previous.additions(&stored::describe(&repo_root()).unwrap());
    let listed = feature_tables::all().flat_map(|feature| feature.stored);
    let listed: BTreeSet<String> = listed.map(|name| (*name).to_owned()).collect();
    let unlisted = Vec::from_iter(added.difference(&listed));
    assert!(
        unlisted.is_empty(),
        "the previous release does not know {unlisted:#?}; add them to a row in crates/base/feature-tables (docs/guides/formats.md)"
    );
    let stale = Vec::from_iter(listed.difference(&added));
    assert!(
        stale.is_empty(),
        "the feature tables list {stale:#?}, which are not new"
    );
}

#[test]
fn the_upgrade_notes_are_current() {
    let path = repo_root().join("docs/guides/upgrade-notes.md");
    let page = fs::read_to_string(&path).unwrap();
    // The page is a hand-written introduction, followed by a generated table.
    let (introduction, _) = page.split_once("| service |").unwrap();
    let expected = format!("{introduction}{}", feature_tables::upgrade_notes());
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(path, expected).unwrap();
    } else {
        assert_eq!(page, expected, "run this test with UPDATE_EXPECT=1");
    }
}

/// The source of a crate `a`. `Record` and `Entry` are stored, and so are `Settings` and `Bus`, because
/// `Record` contains them. `Response` is only a type of the REST API.
const RECORDS: &str = "
    #[derive(Serialize, Deserialize)] struct Record { name: String, settings: Option<Settings> }
    #[derive(Serialize, Deserialize, ToSchema)] struct Settings { bus: Bus }
    #[derive(Serialize, Deserialize, ToSchema)] enum Bus { VirtioBlock, Other { port: u8 } }
    #[derive(Serialize, Deserialize, ToSchema)] struct Response { text: String }
    #[derive(prost::Message)] struct Entry { #[prost(uint64, tag = \"1\")] index: u64 }";

#[test]
fn added_fields_are_reported_and_renamed_ones_are_not() {
    let describe = |source: &str| {
        let root = tempfile::tempdir().unwrap();
        let package = root.path().join("crates/a");
        fs::create_dir_all(package.join("src")).unwrap();
        fs::write(package.join("Cargo.toml"), "").unwrap();
        fs::write(package.join("src/lib.rs"), source).unwrap();
        stored::describe(root.path()).unwrap()
    };
    let no_addition = "";
    // Columns: a text in `RECORDS`, its replacement, and the addition that is reported.
    let cases = [
        ("name: String,", "name: String, size: u64,", "a::Record.size"),
        ("bus: Bus", "bus: Bus, cache: bool", "a::Settings.cache"),
        ("VirtioBlock,", "VirtioBlock, Nvme,", "a::Bus.nvme"),
        ("port: u8", "port: u8, lun: u8", "a::Bus.other.lun"),
        ("name: String,", "name: Response,", "a::Response"),
        ("tag = \"1\"", "tag = \"2\"", "a::Entry.tag_2"),
        // No stored type refers to `Response`.
        ("text: String", "text: String, more: bool", no_addition),
        // Neither a type's name nor a protobuf field's name is stored.
        ("struct Record", "struct VmRecord", no_addition),
        ("index: u64", "position: u64", no_addition),
        // `Record` still reaches the renamed type through its alias.
        (
            "struct Settings { bus: Bus }",
            "struct Options { bus: Bus, cache: bool } #[deprecated] pub type Settings = Options;",
            "a::Settings.cache",
        ),
        (
            "VirtioBlock,",
            "#[serde(rename = \"virtio_block\")] Virtio,",
            no_addition,
        ),
    ];
    for (old, new, expected) in cases {
        let added = describe(RECORDS).additions(&describe(&RECORDS.replace(old, new)));
        assert_eq!(String::from_iter(added), expected, "{new}");
    }
}
