//! Tests that a running process never forgets a key, and that malformed key files are rejected.

use hearth_seal::{Keyring, Sealer};

#[test]
fn a_key_file_that_has_lost_a_key_is_ignored() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let first = Keyring::new([7; 32]);
    let mut rotated = first.clone();
    rotated.add([8; 32]);
    rotated.activate(&[8; 32]);
    std::fs::write(&file, first.to_bytes()).unwrap();
    let sealer = Sealer::load(file.path()).unwrap();
    // The file is rotated. Then it is replaced by its old version, by a foreign key, and by an empty file.
    for contents in [rotated.to_bytes(), first.to_bytes(), vec![9; 32], Vec::new()] {
        std::fs::write(&file, contents).unwrap();
        assert_eq!(sealer.keyring(), rotated);
    }

    // A change to any header field makes the file invalid. The numbers are big-endian, so the offsets point
    // to their last bytes.
    let bytes = rotated.to_bytes();
    assert_eq!(Keyring::parse(&bytes), Some(rotated));
    for (field, offset) in [("magic", 0), ("version", 11), ("index of the current key", 15)] {
        let mut changed = bytes.clone();
        changed[offset] += 1;
        assert_eq!(Keyring::parse(&changed), None, "{field}");
    }
}

#[test]
fn only_a_key_that_is_in_the_file_becomes_the_current_one() {
    let mut keyring = Keyring::new([7; 32]);
    keyring.activate(&[8; 32]);
    assert_eq!(keyring.current(), &[7; 32]);

    // Adding a key twice has no effect, and adding does not activate.
    for key in [[8; 32], [7; 32], [8; 32]] {
        keyring.add(key);
    }
    assert_eq!(keyring.keys().count(), 2);
    assert_eq!(keyring.current(), &[7; 32]);
    keyring.activate(&[8; 32]);
    assert_eq!(keyring.current(), &[8; 32]);
    assert_eq!(format!("{keyring:?}"), "Keyring(..)");

    let mut with_partial_key = keyring.to_bytes();
    with_partial_key.push(9);
    assert_eq!(Keyring::parse(&with_partial_key), None);
}
