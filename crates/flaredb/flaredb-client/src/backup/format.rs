//! The backup file format, with its reader and writer.
//!
//! ```text
//!   "FLAREDB-BACKUP" 0 0 | format u32 | header length u32 | header (Header and Settings)
//!   pair, repeated:  kind u8 | key length u32 | value length u32 | end u64 | key | value
//!   0 u8 | raw pairs u64 | transactional pairs u64
//!   SHA-256 of everything before it
//! ```
//! Numbers are little-endian. `kind` is 1 for a raw pair and 2 for a transactional one. `end` is the expiry
//! time of a raw value in Unix seconds, or 0 if it never expires. Keys have no keyspace prefix and are in
//! ascending order, raw keys first.
//!
//! Header fields may be added without changing the format number. Any other change of layout needs a new
//! number.

use std::io::{self, Read, Write};

use bytes::Bytes;
use flaredb_core::keys::{MAX_USER_KEY_BYTES, Mode};
use prost::Message;
use sha2::{Digest, Sha256};

use super::BackupError;
use crate::Item;

const MAGIC: &[u8; 16] = b"FLAREDB-BACKUP\0\0";
pub(super) const FORMAT: u32 = 1;
/// A longer header means that the file is corrupt.
const MAX_HEADER_BYTES: usize = 1 << 20;
/// A longer value means that the file is corrupt, because stores do not accept such values.
const MAX_VALUE_BYTES: usize = 16 << 20;
const DIGEST_BYTES: usize = 32;
const END_MARKER: u8 = 0;
const KIND_RAW: u8 = 1;
const KIND_TXN: u8 = 2;

/// Describes the database and the point in time that a backup was taken from.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Header {
    /// The database's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The timestamp at which the transactional keys were read.
    #[prost(uint64, tag = "2")]
    pub ts: u64,
    /// The database's size quota. 0: no limit.
    #[prost(uint64, tag = "3")]
    pub quota_bytes: u64,
    /// The database's quota in requests per second. 0: no limit.
    #[prost(uint64, tag = "4")]
    pub quota_rps: u64,
    /// The release that wrote the file.
    #[prost(string, tag = "5")]
    pub release: String,
}

/// Further fields of the header message. They cannot be added to [`Header`], because external code constructs
/// it with a struct literal.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Settings {
    #[prost(uint64, tag = "6")]
    pub(super) gc_life_time_s: u64,
}

/// The number and size of the pairs in a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Number of raw pairs.
    pub raw: u64,
    /// Number of transactional pairs.
    pub transactional: u64,
    /// Total size of all keys and values.
    pub bytes: u64,
}

impl Totals {
    fn record(&mut self, item: &Item) {
        match item.mode {
            Mode::Raw => self.raw += 1,
            Mode::Txn => self.transactional += 1,
        }
        self.bytes += (item.key.len() + item.value.len()) as u64;
    }

    /// Returns the number of pairs of both modes.
    pub fn pairs(&self) -> u64 {
        self.raw + self.transactional
    }
}

/// Writes a backup file.
pub(super) struct Writer<W> {
    out: W,
    digest: Sha256,
    totals: Totals,
    /// The sort key of the previous pair, for the check that pairs are in ascending order.
    last_key: Option<(Mode, Bytes)>,
}

fn encode_length(bytes: &[u8]) -> io::Result<[u8; 4]> {
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    Ok(length.to_le_bytes())
}

impl<W: Write> Writer<W> {
    pub(super) fn new(out: W, header: &Header, settings: Settings) -> io::Result<Writer<W>> {
        let mut writer = Writer {
            out,
            digest: Sha256::new(),
            totals: Totals::default(),
            last_key: None,
        };
        // Concatenated protobuf messages form one message with the fields of both.
        let header = [header.encode_to_vec(), settings.encode_to_vec()].concat();
        writer.write_hashed(MAGIC)?;
        writer.write_hashed(&FORMAT.to_le_bytes())?;
        writer.write_hashed(&encode_length(&header)?)?;
        writer.write_hashed(&header)?;
        Ok(writer)
    }

    fn write_hashed(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.out.write_all(bytes)
    }

    /// Appends a pair. Fails unless it sorts after the previous one.
    pub(super) fn add(&mut self, item: &Item) -> io::Result<()> {
        let sort_key = (item.mode, item.key.clone());
        if self.last_key.as_ref().is_some_and(|last| *last >= sort_key) {
            return Err(io::Error::other("the stores returned keys out of order"));
        }
        self.last_key = Some(sort_key);
        self.totals.record(item);
        let kind = match item.mode {
            Mode::Raw => KIND_RAW,
            Mode::Txn => KIND_TXN,
        };
        self.write_hashed(&[kind])?;
        self.write_hashed(&encode_length(&item.key)?)?;
        self.write_hashed(&encode_length(&item.value)?)?;
        self.write_hashed(&item.ends_at_s.to_le_bytes())?;
        self.write_hashed(&item.key)?;
        self.write_hashed(&item.value)
    }

    pub(super) fn totals(&self) -> Totals {
        self.totals
    }

    /// Writes the trailer and the checksum, and flushes the output.
    pub(super) fn finish(mut self) -> io::Result<Totals> {
        self.write_hashed(&[END_MARKER])?;
        self.write_hashed(&self.totals.raw.to_le_bytes())?;
        self.write_hashed(&self.totals.transactional.to_le_bytes())?;
        self.out.write_all(&self.digest.finalize())?;
        self.out.flush()?;
        Ok(self.totals)
    }
}

/// Reads and verifies a backup file sequentially.
pub(super) struct Reader<R> {
    input: R,
    digest: Sha256,
    header: Header,
    settings: Settings,
    totals: Totals,
    /// The sort key of the previous pair, for the check that pairs are in ascending order.
    last_key: Option<(Mode, Bytes)>,
}

impl<R: Read> Reader<R> {
    pub(super) fn open(input: R) -> Result<Reader<R>, BackupError> {
        let mut reader = Reader {
            input,
            digest: Sha256::new(),
            header: Header::default(),
            settings: Settings::default(),
            totals: Totals::default(),
            last_key: None,
        };
        let magic: [u8; MAGIC.len()] = match reader.read_array() {
            // A file that is shorter than the magic is no backup at all, not a truncated one.
            Err(BackupError::Cut) => return Err(BackupError::Foreign),
            read => read?,
        };
        if magic != *MAGIC {
            return Err(BackupError::Foreign);
        }
        let format = u32::from_le_bytes(reader.read_array()?);
        if format != FORMAT {
            return Err(BackupError::Format(format));
        }
        let length = reader.read_length()?;
        let header = reader.read_bytes(length, MAX_HEADER_BYTES)?;
        // The header's bytes hold the fields of both messages. Each decoder skips the fields of the other.
        reader.settings = Settings::decode(header.clone()).map_err(|_| BackupError::Damaged)?;
        reader.header = Header::decode(header).map_err(|_| BackupError::Damaged)?;
        Ok(reader)
    }

    pub(super) fn header(&self) -> &Header {
        &self.header
    }

    pub(super) fn settings(&self) -> Settings {
        self.settings
    }

    pub(super) fn totals(&self) -> Totals {
        self.totals
    }

    fn read_hashed(&mut self, buffer: &mut [u8]) -> Result<(), BackupError> {
        self.input
            .read_exact(buffer)
            .map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => BackupError::Cut,
                _ => error.into(),
            })?;
        self.digest.update(&*buffer);
        Ok(())
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], BackupError> {
        let mut buffer = [0; N];
        self.read_hashed(&mut buffer)?;
        Ok(buffer)
    }

    fn read_length(&mut self) -> Result<usize, BackupError> {
        Ok(u32::from_le_bytes(self.read_array()?) as usize)
    }

    fn read_bytes(&mut self, length: usize, max_length: usize) -> Result<Bytes, BackupError> {
        if length > max_length {
            return Err(BackupError::Damaged);
        }
        let mut buffer = vec![0; length];
        self.read_hashed(&mut buffer)?;
        Ok(buffer.into())
    }

    /// Returns the next pair, or `None` once the end is reached and the whole file is verified.
    pub(super) fn next_item(&mut self) -> Result<Option<Item>, BackupError> {
        let mode = match self.read_array::<1>()? {
            [END_MARKER] => {
                self.verify_trailer()?;
                return Ok(None);
            }
            [KIND_RAW] => Mode::Raw,
            [KIND_TXN] => Mode::Txn,
            _ => return Err(BackupError::Damaged),
        };
        let key_length = self.read_length()?;
        let value_length = self.read_length()?;
        let ends_at_s = u64::from_le_bytes(self.read_array()?);
        let item = Item {
            mode,
            key: self.read_bytes(key_length, MAX_USER_KEY_BYTES)?,
            value: self.read_bytes(value_length, MAX_VALUE_BYTES)?,
            ends_at_s,
        };
        let sort_key = (mode, item.key.clone());
        if self.last_key.as_ref().is_some_and(|last| *last >= sort_key) {
            return Err(BackupError::Damaged);
        }
        self.last_key = Some(sort_key);
        self.totals.record(&item);
        Ok(Some(item))
    }

    /// Checks the pair counts and the checksum, and that no data follows them.
    fn verify_trailer(&mut self) -> Result<(), BackupError> {
        let raw_count = u64::from_le_bytes(self.read_array()?);
        let transactional_count = u64::from_le_bytes(self.read_array()?);
        if raw_count != self.totals.raw || transactional_count != self.totals.transactional {
            return Err(BackupError::Damaged);
        }
        let digest: [u8; DIGEST_BYTES] = self.digest.clone().finalize().into();
        if self.read_array::<DIGEST_BYTES>()? != digest {
            return Err(BackupError::Damaged);
        }
        let trailing_bytes = self.input.read(&mut [0])?;
        if trailing_bytes > 0 {
            return Err(BackupError::Damaged);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(mode: Mode, key: &str, value: &str, ends_at_s: u64) -> Item {
        Item {
            mode,
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ends_at_s,
        }
    }

    /// Returns a header, four items, and the backup file that holds them.
    fn sample() -> (Header, Vec<Item>, Vec<u8>) {
        let header = Header {
            name: "acme".to_owned(),
            ts: 7,
            quota_bytes: 9,
            ..Header::default()
        };
        let items = vec![
            item(Mode::Raw, "", "empty key", 0),
            item(Mode::Raw, "b", "", 99),
            item(Mode::Txn, "a", "1", 0),
            item(Mode::Txn, "b", "2", 0),
        ];
        let mut file = Vec::new();
        let mut writer = Writer::new(&mut file, &header, Settings { gc_life_time_s: 7 }).unwrap();
        items.iter().for_each(|item| writer.add(item).unwrap());
        assert_eq!(writer.finish().unwrap().pairs(), 4);
        (header, items, file)
    }

    fn read(file: &[u8]) -> Result<(Header, Vec<Item>), BackupError> {
        let mut reader = Reader::open(file)?;
        let mut items = Vec::new();
        while let Some(item) = reader.next_item()? {
            items.push(item);
        }
        Ok((reader.header().clone(), items))
    }

    #[test]
    fn items_round_trip_and_must_be_sorted() {
        let (header, items, file) = sample();
        assert_eq!(read(&file).unwrap(), (header.clone(), items));
        let mut writer = Writer::new(Vec::new(), &header, Settings { gc_life_time_s: 7 }).unwrap();
        writer.add(&item(Mode::Txn, "b", "", 0)).unwrap();
        assert!(writer.add(&item(Mode::Txn, "b", "", 0)).is_err());
        assert!(writer.add(&item(Mode::Raw, "c", "", 0)).is_err());
    }

    #[test]
    fn every_truncation_and_byte_flip_is_detected() {
        let (_, _, file) = sample();
        for length in 0..file.len() {
            let error = read(&file[..length]).unwrap_err();
            let expected = match length {
                // The file ends within the magic.
                0..16 => matches!(error, BackupError::Foreign),
                _ => matches!(error, BackupError::Cut),
            };
            assert!(expected, "{length}: {error:?}");
        }
        for offset in 0..file.len() {
            let mut changed = file.clone();
            changed[offset] ^= 0x10;
            assert!(read(&changed).is_err(), "byte {offset}");
        }
        let longer = [file.as_slice(), b"x"].concat();
        assert!(matches!(read(&longer), Err(BackupError::Damaged)));
    }

    #[test]
    fn wrong_order_or_count_is_rejected_despite_valid_checksum() {
        for (second_key, extra_raw, extra_transactional, is_valid) in [
            ("c", 0, 0, true),
            // The second key repeats the first, `b`, or sorts before it.
            ("b", 0, 0, false),
            ("a", 0, 0, false),
            // The trailer counts one pair too many.
            ("c", 1, 0, false),
            ("c", 0, 1, false),
        ] {
            let mut file = Vec::new();
            let mut writer = Writer::new(&mut file, &Header::default(), Settings::default()).unwrap();
            writer.add(&item(Mode::Raw, "b", "", 0)).unwrap();
            // Bypass the writer's own check of the order.
            writer.last_key = None;
            writer.add(&item(Mode::Raw, second_key, "", 0)).unwrap();
            writer.totals.raw += extra_raw;
            writer.totals.transactional += extra_transactional;
            writer.finish().unwrap();
            assert_eq!(
                read(&file).is_ok(),
                is_valid,
                "{second_key}, {extra_raw}, {extra_transactional}"
            );
        }
    }

    #[test]
    fn unknown_format_or_magic_is_rejected() {
        let (_, _, mut file) = sample();
        // The format number follows the magic.
        file[MAGIC.len()] = 2;
        assert!(matches!(read(&file), Err(BackupError::Format(2))));
        file[0] = b'X';
        assert!(matches!(read(&file), Err(BackupError::Foreign)));
    }
}
