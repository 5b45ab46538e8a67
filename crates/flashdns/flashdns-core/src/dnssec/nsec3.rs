//! Hashed owner names and the data of NSEC3 records (RFC 5155).

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

use super::denial;

/// The only hash algorithm that is defined.
const SHA1: u8 = 1;
/// Maximum number of additional hash iterations. Validators treat zones with more as insecure or bogus (RFC
/// 9276, 3.2).
pub const MAX_ITERATIONS: u16 = 150;

const HASH_LEN: u8 = 20;
/// Length of a hash in Base32hex, which is the first label of an NSEC3 record's owner.
pub(crate) const LABEL_LEN: u8 = 32;

pub(crate) type Hash = [u8; HASH_LEN as usize];

/// The NSEC3 hash parameters of a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Params {
    iterations: u16,
    salt: Box<[u8]>,
}

impl Params {
    /// Returns `None` if there are more than [`MAX_ITERATIONS`] iterations or the salt is longer than 255
    /// bytes.
    #[must_use]
    pub fn new(iterations: u16, salt: &[u8]) -> Option<Self> {
        if iterations > MAX_ITERATIONS || salt.len() > 255 {
            return None;
        }
        Some(Self {
            iterations,
            salt: salt.into(),
        })
    }

    /// Parses the parameters at the start of NSEC3 or NSEC3PARAM RDATA.
    #[must_use]
    pub fn read(rdata: &[u8]) -> Option<Self> {
        let [SHA1, _flags, iterations_high, iterations_low, salt_len, rest @ ..] = rdata else {
            return None;
        };
        let iterations = u16::from_be_bytes([*iterations_high, *iterations_low]);
        let salt = rest.get(..usize::from(*salt_len))?;
        Self::new(iterations, salt)
    }

    /// The number of additional hash iterations.
    #[must_use]
    pub fn iterations(&self) -> u16 {
        self.iterations
    }

    /// The salt, which may be empty.
    #[must_use]
    pub fn salt(&self) -> &[u8] {
        &self.salt
    }

    /// Builds the RDATA of the zone's NSEC3PARAM record.
    pub(crate) fn rdata(&self) -> Vec<u8> {
        let [high, low] = self.iterations.to_be_bytes();
        let salt_len = u8::try_from(self.salt.len()).unwrap_or(u8::MAX);
        let flags = 0;
        [&[SHA1, flags, high, low, salt_len][..], &self.salt].concat()
    }

    /// Hashes a lower-case name.
    pub(crate) fn hash(&self, name: &[u8]) -> Hash {
        let round = |data: &[u8]| -> Hash {
            let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
            context.update(data);
            context.update(&self.salt);
            context.finish().as_ref().try_into().unwrap_or_default()
        };
        (0..self.iterations).fold(round(name), |hash, _| round(&hash))
    }

    /// Builds the RDATA of an NSEC3 record.
    pub(crate) fn record(&self, next: &Hash, types: &mut Vec<u16>) -> Vec<u8> {
        // As in an NSEC record, the type bitmap comes last. These fields take the place of the next name.
        let fields = [&self.rdata()[..], &[HASH_LEN], next].concat();
        denial::nsec_rdata(&fields, types)
    }
}

/// Encodes a hash as the first label of an owner name, with the length byte. Base32hex preserves the order of
/// hashes.
pub(crate) fn label(hash: &Hash) -> [u8; 33] {
    const BASE32_HEX: &[u8; 32] = b"0123456789abcdefghijklmnopqrstuv";
    let mut label = [LABEL_LEN; 33];
    // Every five bytes become eight digits of five bits each.
    for (digits, bytes) in label[1..].chunks_mut(8).zip(hash.chunks(5)) {
        let bits = bytes.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte));
        for (index, digit) in digits.iter_mut().enumerate() {
            let shift = 35 - 5 * index;
            *digit = BASE32_HEX[(bits >> shift & 31) as usize];
        }
    }
    label
}

/// Returns the hash plus one, wrapping around.
pub(crate) fn successor(mut hash: Hash) -> Hash {
    for byte in hash.iter_mut().rev() {
        *byte = byte.wrapping_add(1);
        if *byte != 0 {
            break;
        }
    }
    hash
}

/// Returns the hash minus one, wrapping around.
pub(crate) fn predecessor(mut hash: Hash) -> Hash {
    for byte in hash.iter_mut().rev() {
        *byte = byte.wrapping_sub(1);
        if *byte != u8::MAX {
            break;
        }
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_as_in_rfc_5155_appendix_a() {
        let params = Params::new(12, &[0xaa, 0xbb, 0xcc, 0xdd]).unwrap();
        assert_eq!(
            &label(&params.hash(b"\x07example\0")),
            b"\x200p9mhaveqvm6t7vbl5lop2u3t2rp3tom"
        );
        assert_eq!(Params::read(&params.rdata()), Some(params));
    }

    #[test]
    fn neighbours_carry_and_wrap() {
        assert_eq!(successor([255; 20]), [0; 20]);
        assert_eq!(predecessor([0; 20]), [255; 20]);
        let mut hash = [7; 20];
        hash[19] = 255;
        assert_eq!(successor(hash)[17..], [7, 8, 0]);
        assert_eq!(predecessor(successor(hash)), hash);
    }
}
