//! Checks that each crate's committed `generated/` directory matches what `build.rs` generates from `proto/`.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// Lists a directory. One that does not exist counts as empty.
fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    entries.map(|entry| entry.unwrap().path())
}

fn contents(directory: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let read = |file: PathBuf| (file.file_name().unwrap().to_owned(), fs::read(&file).unwrap());
    entries(directory).map(read).collect()
}

#[test]
fn the_committed_code_is_current() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    // `build.rs` writes each crate's code to `OUT_DIR/SERVICE/CRATE`.
    let outputs = Vec::from_iter(entries(env!("OUT_DIR")).flat_map(entries));
    assert!(!outputs.is_empty(), "nothing was generated");
    for output in outputs {
        let package = output.strip_prefix(env!("OUT_DIR")).unwrap();
        let committed = crates.join(package).join("generated");
        let expected = contents(&output);
        if contents(&committed) == expected {
            continue;
        }
        assert!(
            std::env::var_os("UPDATE_EXPECT").is_some(),
            "crates/{}/generated is out of date; run `UPDATE_EXPECT=1 cargo test -p proto-codegen`",
            package.display()
        );

        // `UPDATE_EXPECT` is set, so replace the committed files.
        fs::create_dir_all(&committed).unwrap();
        entries(&committed).for_each(|file| fs::remove_file(file).unwrap());
        for (name, bytes) in expected {
            fs::write(committed.join(name), bytes).unwrap();
        }
    }
}
