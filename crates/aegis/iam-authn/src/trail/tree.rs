//! The Merkle tree of an append-only log (RFC 6962 section 2.1).

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

// The prefixes keep a record from having the hash of an inner node.
const LEAF_PREFIX: u8 = 0;
const INNER_NODE_PREFIX: u8 = 1;

/// The SHA-256 hash of a tree node. Its text form is base64.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Hash([u8; 32]);

/// A hash is malformed, or the number of hashes does not match the tree's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid audit log hash or Merkle tree")]
pub struct TreeError;

/// A Merkle tree in compact form: the roots of its perfect subtrees, largest first. This is enough to append
/// records, and needs one hash per set bit of `size`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Parts", into = "Parts")]
pub struct Tree {
    size: u64,
    hashes: Vec<Hash>,
}

/// The serialized form of [`Tree`], validated when it is converted.
#[derive(Serialize, Deserialize)]
struct Parts {
    size: u64,
    hashes: Vec<Hash>,
}

impl Hash {
    /// Computes the leaf hash of a record.
    #[must_use]
    pub fn of_record(record: &[u8]) -> Self {
        let hasher = Sha256::new().chain_update([LEAF_PREFIX]).chain_update(record);
        Self(hasher.finalize().into())
    }

    fn of_pair(left: &Self, right: &Self) -> Self {
        let hasher = Sha256::new()
            .chain_update([INNER_NODE_PREFIX])
            .chain_update(left.0)
            .chain_update(right.0);
        Self(hasher.finalize().into())
    }
}

impl fmt::Display for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}

impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl From<Hash> for String {
    fn from(hash: Hash) -> Self {
        hash.to_string()
    }
}

impl TryFrom<String> for Hash {
    type Error = TreeError;

    fn try_from(text: String) -> Result<Self, TreeError> {
        let bytes = STANDARD.decode(text).map_err(|_| TreeError)?;
        bytes.try_into().map(Self).map_err(|_| TreeError)
    }
}

impl From<Tree> for Parts {
    fn from(tree: Tree) -> Self {
        Self {
            size: tree.size,
            hashes: tree.hashes,
        }
    }
}

impl TryFrom<Parts> for Tree {
    type Error = TreeError;

    fn try_from(parts: Parts) -> Result<Self, TreeError> {
        // There must be one perfect subtree for each set bit of the size.
        if u32::try_from(parts.hashes.len()) != Ok(parts.size.count_ones()) {
            return Err(TreeError);
        }
        Ok(Self {
            size: parts.size,
            hashes: parts.hashes,
        })
    }
}

impl Tree {
    /// Returns the number of records, which is also the index of the next one.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// Appends a record, given its [`Hash::of_record`].
    pub fn push(&mut self, leaf: Hash) {
        let mut hash = leaf;
        // Merge subtrees of equal size, like the carry when incrementing a binary number.
        for _ in 0..self.size.trailing_ones() {
            if let Some(left) = self.hashes.pop() {
                hash = Hash::of_pair(&left, &hash);
            }
        }
        self.hashes.push(hash);
        self.size += 1;
    }

    /// Returns the Merkle root, which commits to all records and their order.
    #[must_use]
    pub fn root(&self) -> Hash {
        let mut smallest_first = self.hashes.iter().rev();
        let Some(smallest) = smallest_first.next() else {
            // The root of an empty tree is the hash of no bytes.
            return Hash(Sha256::digest(b"").into());
        };
        smallest_first.fold(*smallest, |right, left| Hash::of_pair(left, &right))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the test vectors of the Certificate Transparency reference implementation.
    #[test]
    fn roots_match_the_rfc_6962_test_vectors() {
        let records: [&[u8]; 8] = [
            b"",
            &[0],
            &[0x10],
            &[0x20, 0x21],
            &[0x30, 0x31],
            &[0x40, 0x41, 0x42, 0x43],
            &[0x50, 0x51, 0x52, 0x53, 0x54, 0x55, 0x56, 0x57],
            b"`abcdefghijklmno",
        ];
        // The root after 0, 1, ... 8 of those records.
        let roots = [
            "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
            "6e340b9cffb37a989ca544e6bb780a2c78901d3fb33738768511a30617afa01d",
            "fac54203e7cc696cf0dfcb42c92a1d9dbaf70ad9e621f4bd8d98662f00e3c125",
            "aeb6bcfe274b70a14fb067a5e5578264db0fa9b51af5e0ba159158f329e06e77",
            "d37ee418976dd95753c1c73862b9398fa2a2cf9b4ff0fdfe8b30cd95209614b7",
            "4e3bbb1f7b478dcfe71fb631631519a3bca12c9aefca1612bfce4c13a86264d4",
            "76e67dadbcdf1e10e1b74ddc608abd2f98dfb16fbce75277b5232a127f2087ef",
            "ddb89be403809e325750d3d263cd78929c2942b7942a34b77e122c9594a74c8c",
            "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328",
        ];
        let hex = |hash: Hash| {
            hash.0
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
        };
        let mut tree = Tree::default();
        for (size, root) in roots.iter().enumerate() {
            assert_eq!(&hex(tree.root()), root, "{size} records");
            let text = serde_json::to_string(&tree).unwrap();
            assert_eq!(serde_json::from_str::<Tree>(&text).unwrap(), tree);
            if let Some(record) = records.get(size) {
                tree.push(Hash::of_record(record));
            }
        }
    }

    #[test]
    fn invalid_serialized_trees_are_rejected() {
        let hash = Hash::default();
        for text in [
            r#"{"size":1,"hashes":[]}"#.to_owned(),
            format!(r#"{{"size":2,"hashes":["{hash}","{hash}"]}}"#),
            r#"{"size":1,"hashes":["AAAA"]}"#.to_owned(),
        ] {
            assert!(serde_json::from_str::<Tree>(&text).is_err(), "{text}");
        }
    }
}
