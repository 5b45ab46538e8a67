//! Integrity verification of the audit log: a hash chain of records, a Merkle tree over them, and signed
//! checkpoints.
//!
//! ```text
//!  record 0 <── prev ── record 1 <── prev ── record 2          each record has the hash of the one before
//!      └─────── tree ──────┴───────── tree ─────┘
//!                            └── root, signed: a checkpoint
//! ```
//!
//! The signature detects any modification, and the hash chain identifies the modified record. A rollback of
//! the whole log to an earlier state can only be detected with a checkpoint saved before it, so an auditor
//! should keep the last one.
//!
//! When old records expire, only their Merkle tree remains. Anyone could compute such a tree after deleting
//! records, so it is accepted only if a retained record states that they expired.

mod checkpoint;
mod tree;

use std::io::BufRead;

use serde::{Deserialize, Serialize};

pub use checkpoint::{Checkpoint, CheckpointError, LogKey, SigningKey};
pub use tree::{Hash, Tree, TreeError};

/// Version of the export format.
const EXPORT_VERSION: u32 = 1;
/// The action of a record that reports the expiry of older records. Its `detail` ends with the number of the
/// last expired record.
const FORGOTTEN: &str = "audit.forget";

/// The fields of an audit record that verification needs.
#[derive(Deserialize)]
struct Link {
    n: u64,
    prev: Hash,
    #[serde(default)]
    action: String,
    #[serde(default)]
    detail: String,
    /// Set only on records that predate the hash chain and were imported into it. Their content is
    /// unauthenticated.
    adopted_ms: Option<u64>,
}

/// The first line of an exported audit log. It is followed by one record per line, an empty line, and the
/// checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportHeader {
    /// The format version, `EXPORT_VERSION`.
    hearth_audit: u32,
    /// The Merkle tree over the expired records.
    pub start: Tree,
}

impl ExportHeader {
    /// Creates a header. `start` covers the expired records, and is empty if there are none.
    #[must_use]
    pub const fn new(start: Tree) -> Self {
        Self {
            hearth_audit: EXPORT_VERSION,
            start,
        }
    }
}

/// The reason why an audit log fails verification.
#[derive(Debug, thiserror::Error)]
pub enum TrailError {
    /// The record with this number cannot be parsed.
    #[error("record {0} cannot be read")]
    Unreadable(u64),
    /// A record was removed or reordered.
    #[error("record {expected} is missing or out of order: found record {found}")]
    Number { expected: u64, found: u64 },
    /// The record with this number does not match the hash in its successor.
    #[error("record {0} was changed after it was written")]
    Changed(u64),
    /// The log has fewer records than the checkpoint covers.
    #[error("found {found} records but {signed} were signed: the log was truncated")]
    CutOff { found: u64, signed: u64 },
    /// The log has more records than the checkpoint covers.
    #[error("found {found} records but only {signed} were signed: the last ones were not added by Aegis")]
    Unsigned { found: u64, signed: u64 },
    /// The Merkle root differs from the signed one.
    #[error(
        "the records are not those that were signed; the last record or the hashes of expired records were changed"
    )]
    Root,
    /// The oldest records were removed without an expiry record.
    #[error("the records before {0} are missing, and no record says that they expired")]
    Untold(u64),
    /// The log contradicts an earlier checkpoint of this size.
    #[error("the first {0} records differ from those of the earlier checkpoint")]
    Rewritten(u64),
    /// The log is shorter than at an earlier checkpoint.
    #[error(
        "the audit log had {then} records at the earlier checkpoint and has {now} now: it was rolled back"
    )]
    PutBack {
        /// The number of records at the earlier checkpoint.
        then: u64,
        /// The number of records at the current checkpoint.
        now: u64,
    },
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The export has this format version, which is newer than the build supports.
    #[error(
        "the audit export has format version {0}, but this build of Hearth reads only up to version {EXPORT_VERSION}"
    )]
    Newer(u64),
    /// The input is not an audit log export.
    #[error("this is not an audit log written by `hearth audit export`")]
    Format,
    #[error("cannot read the audit log")]
    Read(#[from] std::io::Error),
}

/// Summary of an audit log that passed verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Verified {
    /// The number of the oldest retained record.
    pub first: u64,
    /// The total number of records, including expired ones.
    pub size: u64,
    /// Whether the log is proven to extend every earlier checkpoint that was supplied. This cannot be proven
    /// for a checkpoint that predates the oldest retained record.
    pub continues: bool,
}

/// Verifies an audit log one record at a time.
#[derive(Clone, Debug)]
pub struct Verifier {
    first: u64,
    tree: Tree,
    last: Option<Hash>,
    /// Whether an expiry record accounts for the records before `first`, or none are missing.
    is_told: bool,
    earlier: Vec<Checkpoint>,
}

impl Verifier {
    /// Creates a verifier for the records after `start`. The log must be consistent with the given earlier
    /// checkpoints.
    #[must_use]
    pub const fn new(start: Tree, earlier: Vec<Checkpoint>) -> Self {
        Self {
            first: start.size(),
            is_told: start.size() == 0,
            tree: start,
            last: None,
            earlier,
        }
    }

    /// Returns the number of the next expected record.
    #[must_use]
    pub const fn next(&self) -> u64 {
        self.tree.size()
    }

    /// Checks the tree's root against each earlier checkpoint of the tree's current size.
    fn compare(&self) -> Result<(), TrailError> {
        let here = self.earlier.iter().filter(|one| one.size == self.tree.size());
        for one in here {
            if one.root != self.tree.root() {
                return Err(TrailError::Rewritten(one.size));
            }
        }
        Ok(())
    }

    /// Verifies the next record, which must be passed exactly as it was written.
    ///
    /// # Errors
    /// Fails if the record is unreadable, out of sequence or breaks the hash chain, or if the log contradicts
    /// an earlier checkpoint.
    pub fn push(&mut self, record: &[u8]) -> Result<(), TrailError> {
        self.compare()?;
        let expected = self.next();
        let link: Link = serde_json::from_slice(record).map_err(|_| TrailError::Unreadable(expected))?;
        if link.n != expected {
            let found = link.n;
            return Err(TrailError::Number { expected, found });
        }
        if self.last.is_some_and(|last| last != link.prev) {
            return Err(TrailError::Changed(expected.saturating_sub(1)));
        }
        if link.action == FORGOTTEN && link.adopted_ms.is_none() {
            let end = format!(" to {}", self.first.saturating_sub(1));
            self.is_told |= link.detail.ends_with(&end);
        }
        let hash = Hash::of_record(record);
        self.tree.push(hash);
        self.last = Some(hash);
        Ok(())
    }

    /// Compares the records pushed so far with the signed checkpoint.
    pub fn finish(self, signed: &Checkpoint) -> Result<Verified, TrailError> {
        self.compare()?;
        let found = self.tree.size();
        let size = signed.size;
        if let Some(one) = self.earlier.iter().find(|one| one.size > size) {
            let then = one.size;
            return Err(TrailError::PutBack { then, now: size });
        }
        if found < size {
            return Err(TrailError::CutOff { found, signed: size });
        }
        if found > size {
            return Err(TrailError::Unsigned { found, signed: size });
        }
        if self.tree.root() != signed.root {
            return Err(TrailError::Root);
        }
        if !self.is_told {
            return Err(TrailError::Untold(self.first));
        }
        Ok(Verified {
            first: self.first,
            size,
            continues: self.earlier.iter().all(|one| one.size >= self.first),
        })
    }
}

/// Verifies an exported audit log against its public key and any earlier checkpoints.
pub fn verify_export(
    mut export: impl BufRead,
    key: &LogKey,
    earlier: Vec<Checkpoint>,
) -> Result<Verified, TrailError> {
    let mut line = String::new();
    export.read_line(&mut line)?;
    let untyped: serde_json::Value = serde_json::from_str(&line).map_err(|_| TrailError::Format)?;
    let version = untyped.get("hearth_audit").and_then(serde_json::Value::as_u64);
    if let Some(newer) = version.filter(|version| *version > EXPORT_VERSION.into()) {
        return Err(TrailError::Newer(newer));
    }
    let header: ExportHeader = serde_json::from_str(&line).map_err(|_| TrailError::Format)?;
    if header.hearth_audit != EXPORT_VERSION {
        return Err(TrailError::Format);
    }
    let mut verifier = Verifier::new(header.start, earlier);
    loop {
        line.clear();
        if export.read_line(&mut line)? == 0 {
            return Err(TrailError::Format);
        }
        match line.trim_end_matches('\n') {
            "" => break,
            record => verifier.push(record.as_bytes())?,
        }
    }
    let mut note = String::new();
    export.read_to_string(&mut note)?;
    verifier.finish(&key.open(&note)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "hearth.test/audit";

    /// Builds a log of `count` records, with a signed checkpoint for each size from 0. Record 6 states that
    /// the first four records expired.
    fn trail(count: u64) -> (Vec<String>, Vec<String>, SigningKey) {
        let key = SigningKey::from_seed(NAME, &[1; 32]).unwrap();
        let mut tree = Tree::default();
        let mut prev = Hash::default();
        let mut records = Vec::new();
        let mut notes = vec![key.sign(&tree)];
        for n in 0..count {
            let more = match n {
                6 => r#","action":"audit.forget","detail":"records 0 to 3""#,
                _ => "",
            };
            let record = format!(r#"{{"n":{n},"prev":"{prev}","what":"act {n}"{more}}}"#);
            prev = Hash::of_record(record.as_bytes());
            tree.push(prev);
            notes.push(key.sign(&tree));
            records.push(record);
        }
        (records, notes, key)
    }

    fn export(start: &Tree, records: &[String], note: &str) -> String {
        let header = serde_json::to_string(&ExportHeader::new(start.clone())).unwrap();
        let lines: String = records.iter().map(|record| format!("{record}\n")).collect();
        format!("{header}\n{lines}\n{note}")
    }

    fn check(
        records: &[String],
        note: &str,
        key: &SigningKey,
        earlier: &[&String],
    ) -> Result<Verified, String> {
        let earlier = earlier
            .iter()
            .map(|note| key.public().open(note).unwrap())
            .collect();
        let text = export(&Tree::default(), records, note);
        verify_export(text.as_bytes(), key.public(), earlier).map_err(|error| error.to_string())
    }

    #[test]
    fn every_kind_of_damage_is_found_and_named() {
        let (records, notes, key) = trail(11);
        let note = notes.last().unwrap();
        let whole = Verified {
            first: 0,
            size: 11,
            continues: true,
        };
        let all: Vec<_> = notes.iter().collect();
        assert_eq!(check(&records, note, &key, &all), Ok(whole));
        let damaged = |change: &dyn Fn(&mut Vec<String>)| {
            let mut records = records.clone();
            change(&mut records);
            check(&records, note, &key, &[]).unwrap_err()
        };
        let changed = damaged(&|all| all[4] = all[4].replace("act", "lie"));
        assert!(changed.contains("record 4 was changed"), "{changed}");
        let removed = damaged(&|all| drop(all.remove(4)));
        assert!(
            removed.contains("record 4 is missing or out of order: found record 5"),
            "{removed}"
        );
        let swapped = damaged(&|all| all.swap(2, 3));
        assert!(
            swapped.contains("record 2 is missing or out of order"),
            "{swapped}"
        );
        let cut = damaged(&|all| all.truncate(9));
        assert!(cut.contains("9 records but 11 were signed"), "{cut}");
        let last = damaged(&|all| all[10] = all[10].replace("act", "lie"));
        assert!(last.contains("not those that were signed"), "{last}");
        // A consistent hash chain with one record more than the checkpoint covers.
        let (forged, ..) = trail(9);
        let added = check(&forged, &notes[8], &key, &[]).unwrap_err();
        assert!(added.contains("only 8 were signed"), "{added}");
    }

    #[test]
    fn a_trail_that_was_put_back_is_found_by_an_earlier_checkpoint() {
        let (records, notes, key) = trail(9);
        assert!(
            check(&records[..5], &notes[5], &key, &[]).is_ok(),
            "valid without an earlier checkpoint"
        );
        let back = check(&records[..5], &notes[5], &key, &[&notes[7]]).unwrap_err();
        assert!(back.contains("had 7 records"), "{back}");
        // Simulate the key's owner rewriting history: the earlier checkpoint has another root.
        let other = Checkpoint {
            root: Hash::default(),
            ..key.public().open(&notes[7]).unwrap()
        };
        let text = export(&Tree::default(), &records, &notes[9]);
        let anew = verify_export(text.as_bytes(), key.public(), vec![other]);
        assert!(matches!(anew, Err(TrailError::Rewritten(7))), "{anew:?}");
    }

    #[test]
    fn what_is_kept_can_be_checked_without_what_is_not() {
        let (records, notes, key) = trail(9);
        let mut start = Tree::default();
        for record in &records[..4] {
            start.push(Hash::of_record(record.as_bytes()));
        }
        let open = |size: usize| vec![key.public().open(&notes[size]).unwrap()];
        let text = export(&start, &records[4..], &notes[9]);
        let seen = verify_export(text.as_bytes(), key.public(), open(4)).unwrap();
        assert_eq!((seen.first, seen.size, seen.continues), (4, 9, true));
        let before = verify_export(text.as_bytes(), key.public(), open(3)).unwrap();
        assert!(!before.continues);
        // A start tree built from other records leads to a different root.
        let mut wrong = Tree::default();
        (0..4).for_each(|_| wrong.push(Hash::default()));
        let text = export(&wrong, &records[4..], &notes[9]);
        let refused = verify_export(text.as_bytes(), key.public(), Vec::new());
        assert!(matches!(refused, Err(TrailError::Root)), "{refused:?}");
        // Remove one record more than the expiry record states, while keeping the hashes correct.
        start.push(Hash::of_record(records[4].as_bytes()));
        let text = export(&start, &records[5..], &notes[9]);
        let refused = verify_export(text.as_bytes(), key.public(), open(5));
        assert!(matches!(refused, Err(TrailError::Untold(5))), "{refused:?}");
        for nonsense in ["", "{}", "{\"hearth_audit\":2}\n", &text[..text.len() / 2]] {
            assert!(verify_export(nonsense.as_bytes(), key.public(), Vec::new()).is_err());
        }
    }

    #[test]
    fn a_newer_format_is_refused() {
        let (_, _, key) = trail(0);
        let error = verify_export(b"{\"hearth_audit\":2}\n".as_slice(), key.public(), vec![]).unwrap_err();
        assert!(matches!(error, TrailError::Newer(2)), "{error}");
    }
}
