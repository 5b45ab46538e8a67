//! The audit trail as proof: a log whose records name each other, a tree over all of them, and signed checkpoints.
//!
//! ```text
//!  record 0 <── prev ── record 1 <── prev ── record 2          each record has the hash of the one before
//!      └─────── tree ──────┴───────── tree ─────┘
//!                            └── root, signed: a checkpoint
//! ```
//!
//! The signature finds every change; the hashes in the records say which record it was. What only an earlier checkpoint
//! finds is a whole trail that was put back to what it once was, so whoever checks keeps the last one.
//!
//! Old records are forgotten, and the tree over them is all that is left. Anybody can compute that, so it counts only with
//! the record that tells of it, which lies among those that are kept.

mod checkpoint;
mod tree;

use std::io::BufRead;

use serde::{Deserialize, Serialize};

pub use checkpoint::{Checkpoint, CheckpointError, LogKey, SigningKey};
pub use tree::{Hash, Tree, TreeError};

/// The version of the exported form.
const EXPORT_VERSION: u32 = 1;
/// The act of a record that tells which records were forgotten. Its detail ends with the number of the last one.
const FORGOTTEN: &str = "audit.forget";

/// What of a record the trail itself is made of.
#[derive(Deserialize)]
struct Link {
    n: u64,
    prev: Hash,
    #[serde(default)]
    action: String,
    #[serde(default)]
    detail: String,
    /// Only records from before there was a trail have it. Nothing proves what they say.
    adopted_ms: Option<u64>,
}

/// The first line of an exported trail; then one record a line, an empty line, and the checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportHeader {
    /// 1.
    hearth_audit: u32,
    /// The tree over the records that are not kept any more.
    pub start: Tree,
}

impl ExportHeader {
    /// Of a trail whose first records are not kept any more, or are none.
    #[must_use]
    pub const fn new(start: Tree) -> Self {
        Self {
            hearth_audit: EXPORT_VERSION,
            start,
        }
    }
}

/// What is wrong with a trail.
#[derive(Debug, thiserror::Error)]
pub enum TrailError {
    /// A record that is none.
    #[error("record {0} cannot be read")]
    Unreadable(u64),
    /// Removed or moved.
    #[error("record {expected} is missing or out of order: found record {found}")]
    Number {
        /// What should stand there.
        expected: u64,
        /// What stands there.
        found: u64,
    },
    /// Changed, or replaced.
    #[error("record {0} was changed after it was written")]
    Changed(u64),
    /// The end is cut off.
    #[error("found {found} records but {signed} were signed: the log was truncated")]
    CutOff {
        /// How many are there.
        found: u64,
        /// How many there were.
        signed: u64,
    },
    /// More than was signed.
    #[error("found {found} records but only {signed} were signed: the last ones were not added by Aegis")]
    Unsigned {
        /// How many are there.
        found: u64,
        /// How many there were.
        signed: u64,
    },
    /// The tree is another one.
    #[error(
        "the records are not those that were signed; the last record or the hashes of expired records were changed"
    )]
    Root,
    /// The first ones were taken away, and not by the trail's owner.
    #[error("the records before {0} are missing, and no record says that they expired")]
    Untold(u64),
    /// Not what it was before.
    #[error("the first {0} records differ from those of the earlier checkpoint")]
    Rewritten(u64),
    /// Put back to an earlier state.
    #[error(
        "the audit log had {then} records at the earlier checkpoint and has {now} now: it was rolled back"
    )]
    PutBack {
        /// At the earlier checkpoint.
        then: u64,
        /// At this one.
        now: u64,
    },
    /// The checkpoint.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// An export that a newer build wrote, with its version.
    #[error(
        "the audit export has format version {0}, but this build of Hearth reads only up to version {EXPORT_VERSION}"
    )]
    Newer(u64),
    /// Not an exported trail.
    #[error("this is not an audit log written by `hearth audit export`")]
    Format,
    /// The file.
    #[error("cannot read the audit log")]
    Read(#[from] std::io::Error),
}

/// A trail that is whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Verified {
    /// Number of the first record that is kept.
    pub first: u64,
    /// How many records there were altogether.
    pub size: u64,
    /// Whether it is proven that the trail goes on from every earlier checkpoint that was given. It cannot be for one that
    /// lies before the first record that is kept.
    pub continues: bool,
}

/// Checks a trail, record by record.
#[derive(Clone, Debug)]
pub struct Verifier {
    first: u64,
    tree: Tree,
    last: Option<Hash>,
    /// Whether a record tells of those before the first one, or there are none.
    is_told: bool,
    earlier: Vec<Checkpoint>,
}

impl Verifier {
    /// For the records after `start`, which must go on from what the `earlier` checkpoints say.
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

    /// The number of the next record.
    #[must_use]
    pub const fn next(&self) -> u64 {
        self.tree.size()
    }

    fn compare(&self) -> Result<(), TrailError> {
        let here = self.earlier.iter().filter(|one| one.size == self.tree.size());
        for one in here {
            if one.root != self.tree.root() {
                return Err(TrailError::Rewritten(one.size));
            }
        }
        Ok(())
    }

    /// Takes the next record, byte for byte as it was written.
    ///
    /// # Errors
    /// [`TrailError`] says which record is not the one that belongs there.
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

    /// Compares with what was signed.
    ///
    /// # Errors
    /// [`TrailError`].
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

/// Checks an exported trail.
///
/// # Errors
/// [`TrailError`].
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

    /// A trail of so many records, with the checkpoints of all its sizes. Record 6 tells that the first four were forgotten.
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
        // Everything made to fit again, but for the signature.
        let (forged, ..) = trail(9);
        let added = check(&forged, &notes[8], &key, &[]).unwrap_err();
        assert!(added.contains("only 8 were signed"), "{added}");
    }

    #[test]
    fn a_trail_that_was_put_back_is_found_by_an_earlier_checkpoint() {
        let (records, notes, key) = trail(9);
        assert!(
            check(&records[..5], &notes[5], &key, &[]).is_ok(),
            "by itself it is whole"
        );
        let back = check(&records[..5], &notes[5], &key, &[&notes[7]]).unwrap_err();
        assert!(back.contains("had 7 records"), "{back}");
        // The key's owner writes history anew.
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
        // Hashes of other records do not lead to the same root.
        let mut wrong = Tree::default();
        (0..4).for_each(|_| wrong.push(Hash::default()));
        let text = export(&wrong, &records[4..], &notes[9]);
        let refused = verify_export(text.as_bytes(), key.public(), Vec::new());
        assert!(matches!(refused, Err(TrailError::Root)), "{refused:?}");
        // One more is gone than was forgotten, with the right hashes.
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
