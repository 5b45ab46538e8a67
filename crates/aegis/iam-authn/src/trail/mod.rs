//! Integrity verification of the audit log: a hash chain of records, a Merkle tree over them, and signed
//! checkpoints.
//!
//! ```text
//!  record 0 <── prev ── record 1 <── prev ── record 2          each record has the hash of the one before
//!      └─────── tree ──────┴───────── tree ─────┘
//!                            └── root, signed: a checkpoint
//! ```
//!
//! The signature detects any modification, and the hash chain identifies the modified record. Neither detects
//! a rollback of the whole log to an earlier state. That needs an *earlier checkpoint*, which an auditor has
//! kept from the previous verification.
//!
//! When old records expire, only their Merkle tree remains, as the `start` of the log. Anyone could compute
//! such a tree after deleting records. It is therefore accepted only if a retained record, the *expiry
//! record*, states that those records expired.

mod checkpoint;
mod tree;

use std::io::BufRead;

use serde::{Deserialize, Serialize};

pub use checkpoint::{Checkpoint, CheckpointError, LogKey, SigningKey};
pub use tree::{Hash, Tree, TreeError};

/// Version of the export format.
const EXPORT_VERSION: u32 = 1;
/// The action of an expiry record. Its `detail` names the expired records, as in `records 0 to 3`.
const EXPIRY_ACTION: &str = "audit.forget";

/// The fields of an audit record that verification needs.
#[derive(Deserialize)]
struct ChainedRecord {
    /// The record's position in the log, from 0.
    n: u64,
    /// The hash of the previous record.
    prev: Hash,
    #[serde(default)]
    action: String,
    #[serde(default)]
    detail: String,
    /// When the record was adopted into the hash chain. Only records that were written before the log had a
    /// chain have this field. They could have been forged before their adoption.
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
pub enum AuditLogError {
    /// The record with this number cannot be parsed.
    #[error("record {0} cannot be read")]
    Unreadable(u64),
    /// A record was removed or reordered.
    #[error("record {expected} is missing or out of order: found record {found}")]
    OutOfSequence { expected: u64, found: u64 },
    /// The record with this number does not match the hash in its successor.
    #[error("record {0} was changed after it was written")]
    Changed(u64),
    /// The log has fewer records than the checkpoint covers.
    #[error("found {found} records but {signed} were signed: the log was truncated")]
    Truncated { found: u64, signed: u64 },
    /// The log has more records than the checkpoint covers.
    #[error("found {found} records but only {signed} were signed: the last ones were not added by Aegis")]
    Unsigned { found: u64, signed: u64 },
    /// The Merkle root differs from the signed one.
    #[error(
        "the records are not those that were signed; the last record or the hashes of expired records were changed"
    )]
    RootMismatch,
    /// The oldest records were removed without an expiry record.
    #[error("the records before {0} are missing, and no record says that they expired")]
    MissingExpiryRecord(u64),
    /// The log contradicts an earlier checkpoint of this size.
    #[error("the first {0} records differ from those of the earlier checkpoint")]
    Rewritten(u64),
    /// The log is shorter than at an earlier checkpoint.
    #[error(
        "the audit log had {then} records at the earlier checkpoint and has {now} now: it was rolled back"
    )]
    RolledBack {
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
    UnsupportedVersion(u64),
    /// The input is not an audit log export.
    #[error("this is not an audit log written by `hearth audit export`")]
    Format,
    #[error("cannot read the audit log")]
    Read(#[from] std::io::Error),
}

/// Summary of an audit log that passed verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VerifiedLog {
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
    /// The number of the oldest record that has not expired.
    first_retained: u64,
    tree: Tree,
    last_hash: Option<Hash>,
    /// Whether an expiry record accounts for the records before `first_retained`, or none are missing.
    is_expiry_recorded: bool,
    earlier_checkpoints: Vec<Checkpoint>,
}

impl Verifier {
    /// Creates a verifier for the records after `start`. The log must be consistent with the given earlier
    /// checkpoints.
    #[must_use]
    pub const fn new(start: Tree, earlier_checkpoints: Vec<Checkpoint>) -> Self {
        Self {
            first_retained: start.size(),
            is_expiry_recorded: start.size() == 0,
            tree: start,
            last_hash: None,
            earlier_checkpoints,
        }
    }

    /// Returns the number of the next expected record.
    #[must_use]
    pub const fn next(&self) -> u64 {
        self.tree.size()
    }

    /// Checks the tree's root against each earlier checkpoint of the tree's current size.
    fn check_earlier_checkpoints(&self) -> Result<(), AuditLogError> {
        let same_size = self
            .earlier_checkpoints
            .iter()
            .filter(|checkpoint| checkpoint.size == self.tree.size());
        for checkpoint in same_size {
            if checkpoint.root != self.tree.root() {
                return Err(AuditLogError::Rewritten(checkpoint.size));
            }
        }
        Ok(())
    }

    /// Verifies the next record, which must be passed exactly as it was written.
    ///
    /// # Errors
    /// Fails if the record is unreadable, out of sequence or breaks the hash chain, or if the log contradicts
    /// an earlier checkpoint.
    pub fn push(&mut self, record: &[u8]) -> Result<(), AuditLogError> {
        self.check_earlier_checkpoints()?;
        let expected = self.next();
        let parsed: ChainedRecord =
            serde_json::from_slice(record).map_err(|_| AuditLogError::Unreadable(expected))?;
        if parsed.n != expected {
            let found = parsed.n;
            return Err(AuditLogError::OutOfSequence { expected, found });
        }
        if self.last_hash.is_some_and(|last| last != parsed.prev) {
            return Err(AuditLogError::Changed(expected.saturating_sub(1)));
        }
        if self.accounts_for_expired_records(&parsed) {
            self.is_expiry_recorded = true;
        }
        let hash = Hash::of_record(record);
        self.tree.push(hash);
        self.last_hash = Some(hash);
        Ok(())
    }

    /// Returns whether `record` states that the records up to the first retained one have expired. An adopted
    /// record does not count, because it could be forged.
    fn accounts_for_expired_records(&self, record: &ChainedRecord) -> bool {
        let last_expired = self.first_retained.saturating_sub(1);
        record.action == EXPIRY_ACTION
            && record.adopted_ms.is_none()
            && record.detail.ends_with(&format!(" to {last_expired}"))
    }

    /// Compares the records pushed so far with the signed checkpoint.
    pub fn finish(self, signed: &Checkpoint) -> Result<VerifiedLog, AuditLogError> {
        self.check_earlier_checkpoints()?;
        let found = self.tree.size();
        let size = signed.size;
        if let Some(checkpoint) = self
            .earlier_checkpoints
            .iter()
            .find(|checkpoint| checkpoint.size > size)
        {
            let then = checkpoint.size;
            return Err(AuditLogError::RolledBack { then, now: size });
        }
        if found < size {
            return Err(AuditLogError::Truncated { found, signed: size });
        }
        if found > size {
            return Err(AuditLogError::Unsigned { found, signed: size });
        }
        if self.tree.root() != signed.root {
            return Err(AuditLogError::RootMismatch);
        }
        if !self.is_expiry_recorded {
            return Err(AuditLogError::MissingExpiryRecord(self.first_retained));
        }
        // A checkpoint from before the first retained record was never compared with the tree.
        let all_checkpoints_compared = self
            .earlier_checkpoints
            .iter()
            .all(|checkpoint| checkpoint.size >= self.first_retained);
        Ok(VerifiedLog {
            first: self.first_retained,
            size,
            continues: all_checkpoints_compared,
        })
    }
}

/// Verifies an exported audit log against its public key and any earlier checkpoints.
pub fn verify_export(
    mut export: impl BufRead,
    key: &LogKey,
    earlier_checkpoints: Vec<Checkpoint>,
) -> Result<VerifiedLog, AuditLogError> {
    let mut line = String::new();
    export.read_line(&mut line)?;
    // Read the version first, because a newer header may not parse.
    let untyped: serde_json::Value = serde_json::from_str(&line).map_err(|_| AuditLogError::Format)?;
    let version = untyped.get("hearth_audit").and_then(serde_json::Value::as_u64);
    if let Some(version) = version
        && version > u64::from(EXPORT_VERSION)
    {
        return Err(AuditLogError::UnsupportedVersion(version));
    }
    let header: ExportHeader = serde_json::from_str(&line).map_err(|_| AuditLogError::Format)?;
    if header.hearth_audit != EXPORT_VERSION {
        return Err(AuditLogError::Format);
    }

    let mut verifier = Verifier::new(header.start, earlier_checkpoints);
    loop {
        line.clear();
        let is_end_of_input = export.read_line(&mut line)? == 0;
        if is_end_of_input {
            return Err(AuditLogError::Format);
        }
        match line.trim_end_matches('\n') {
            // An empty line separates the records from the checkpoint.
            "" => break,
            record => verifier.push(record.as_bytes())?,
        }
    }

    let mut signed_checkpoint = String::new();
    export.read_to_string(&mut signed_checkpoint)?;
    let checkpoint = key.verify_checkpoint(&signed_checkpoint)?;
    verifier.finish(&checkpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "hearth.test/audit";

    /// Builds a log of `count` records. Record 6 states that the first four records expired.
    ///
    /// Returns the records, the signed checkpoints and the key. `checkpoints[n]` covers the first `n`
    /// records.
    fn build_log(count: u64) -> (Vec<String>, Vec<String>, SigningKey) {
        let key = SigningKey::from_seed(NAME, &[1; 32]).unwrap();
        let mut tree = Tree::default();
        let mut prev = Hash::default();
        let mut records = Vec::new();
        let mut checkpoints = vec![key.sign(&tree)];
        for n in 0..count {
            let extra_fields = match n {
                6 => r#","action":"audit.forget","detail":"records 0 to 3""#,
                _ => "",
            };
            let record = format!(r#"{{"n":{n},"prev":"{prev}","what":"act {n}"{extra_fields}}}"#);
            prev = Hash::of_record(record.as_bytes());
            tree.push(prev);
            checkpoints.push(key.sign(&tree));
            records.push(record);
        }
        (records, checkpoints, key)
    }

    fn export(start: &Tree, records: &[String], checkpoint: &str) -> String {
        let header = serde_json::to_string(&ExportHeader::new(start.clone())).unwrap();
        let lines: String = records.iter().map(|record| format!("{record}\n")).collect();
        format!("{header}\n{lines}\n{checkpoint}")
    }

    /// Exports `records` as a log in which nothing has expired, and verifies the export.
    fn check(
        records: &[String],
        checkpoint: &str,
        key: &SigningKey,
        earlier_checkpoints: &[&String],
    ) -> Result<VerifiedLog, String> {
        let earlier_checkpoints = earlier_checkpoints
            .iter()
            .map(|checkpoint| key.public().verify_checkpoint(checkpoint).unwrap())
            .collect();
        let text = export(&Tree::default(), records, checkpoint);
        verify_export(text.as_bytes(), key.public(), earlier_checkpoints).map_err(|error| error.to_string())
    }

    #[test]
    fn each_kind_of_tampering_is_detected_and_described() {
        let (records, checkpoints, key) = build_log(11);
        let checkpoint = checkpoints.last().unwrap();
        let intact = VerifiedLog {
            first: 0,
            size: 11,
            continues: true,
        };
        let all_checkpoints: Vec<_> = checkpoints.iter().collect();
        assert_eq!(check(&records, checkpoint, &key, &all_checkpoints), Ok(intact));

        let error_after = |change: &dyn Fn(&mut Vec<String>)| {
            let mut records = records.clone();
            change(&mut records);
            check(&records, checkpoint, &key, &[]).unwrap_err()
        };
        let changed = error_after(&|log| log[4] = log[4].replace("act", "lie"));
        assert!(changed.contains("record 4 was changed"), "{changed}");
        let removed = error_after(&|log| {
            log.remove(4);
        });
        assert!(
            removed.contains("record 4 is missing or out of order: found record 5"),
            "{removed}"
        );
        let swapped = error_after(&|log| log.swap(2, 3));
        assert!(
            swapped.contains("record 2 is missing or out of order"),
            "{swapped}"
        );
        let cut = error_after(&|log| log.truncate(9));
        assert!(cut.contains("9 records but 11 were signed"), "{cut}");
        // The last record has no successor with its hash, so only the signed root reveals the change.
        let last = error_after(&|log| log[10] = log[10].replace("act", "lie"));
        assert!(last.contains("not those that were signed"), "{last}");

        // A consistent hash chain with one record more than the checkpoint covers.
        let (forged, ..) = build_log(9);
        let added = check(&forged, &checkpoints[8], &key, &[]).unwrap_err();
        assert!(added.contains("only 8 were signed"), "{added}");
    }

    #[test]
    fn earlier_checkpoint_detects_rollback_and_rewrite() {
        let (records, checkpoints, key) = build_log(9);
        // The log is rolled back to five records, with the genuine checkpoint of that time.
        assert!(
            check(&records[..5], &checkpoints[5], &key, &[]).is_ok(),
            "valid without an earlier checkpoint"
        );
        let rollback_error = check(&records[..5], &checkpoints[5], &key, &[&checkpoints[7]]).unwrap_err();
        assert!(rollback_error.contains("had 7 records"), "{rollback_error}");

        // Simulate the key's owner rewriting history: the earlier checkpoint has another root.
        let other = Checkpoint {
            root: Hash::default(),
            ..key.public().verify_checkpoint(&checkpoints[7]).unwrap()
        };
        let text = export(&Tree::default(), &records, &checkpoints[9]);
        let rewritten = verify_export(text.as_bytes(), key.public(), vec![other]);
        assert!(
            matches!(rewritten, Err(AuditLogError::Rewritten(7))),
            "{rewritten:?}"
        );
    }

    #[test]
    fn retained_records_verify_without_expired_ones() {
        let (records, checkpoints, key) = build_log(9);
        // The first four records expire, as record 6 states.
        let mut start = Tree::default();
        for record in &records[..4] {
            start.push(Hash::of_record(record.as_bytes()));
        }
        let checkpoints_at = |size: usize| vec![key.public().verify_checkpoint(&checkpoints[size]).unwrap()];
        let text = export(&start, &records[4..], &checkpoints[9]);
        let verified = verify_export(text.as_bytes(), key.public(), checkpoints_at(4)).unwrap();
        assert_eq!(verified.first, 4);
        assert_eq!(verified.size, 9);
        assert!(verified.continues);
        // A checkpoint that ends among the expired records cannot be compared.
        let with_older_checkpoint = verify_export(text.as_bytes(), key.public(), checkpoints_at(3)).unwrap();
        assert!(!with_older_checkpoint.continues);

        // A start tree built from other records leads to a different root.
        let mut wrong = Tree::default();
        for _ in 0..4 {
            wrong.push(Hash::default());
        }
        let text = export(&wrong, &records[4..], &checkpoints[9]);
        let result = verify_export(text.as_bytes(), key.public(), Vec::new());
        assert!(matches!(result, Err(AuditLogError::RootMismatch)), "{result:?}");

        // Remove one record more than the expiry record states, while keeping the hashes correct.
        start.push(Hash::of_record(records[4].as_bytes()));
        let text = export(&start, &records[5..], &checkpoints[9]);
        let result = verify_export(text.as_bytes(), key.public(), checkpoints_at(5));
        assert!(
            matches!(result, Err(AuditLogError::MissingExpiryRecord(5))),
            "{result:?}"
        );

        for nonsense in ["", "{}", "{\"hearth_audit\":2}\n", &text[..text.len() / 2]] {
            assert!(verify_export(nonsense.as_bytes(), key.public(), Vec::new()).is_err());
        }
    }

    #[test]
    fn a_newer_format_is_refused() {
        let (_, _, key) = build_log(0);
        let error = verify_export(b"{\"hearth_audit\":2}\n".as_slice(), key.public(), vec![]).unwrap_err();
        assert!(matches!(error, AuditLogError::UnsupportedVersion(2)), "{error}");
    }
}
