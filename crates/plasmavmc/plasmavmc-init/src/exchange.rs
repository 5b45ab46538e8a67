//! The exchange disk: a small file on the host, which the guest sees as a disk. It carries the [`InitConfig`] to the
//! guest, and the command's output and exit status back.
//!
//! Unlike a socket, a disk needs no reader. Output therefore survives a restart of the node's agent and the end of
//! the VM, and its size is bounded.
//!
//! ```text
//! 0        written by the guest: `start` and `end` of the output, and the exit status
//! 4 KiB    written by the host: the offset up to which a reader has acknowledged the output
//! 8 KiB    written by the host: the length of the configuration, and its JSON
//! 256 KiB  written by the guest: a ring of records, each a stream number, a length and the bytes
//! ```
//!
//! Offsets count all records ever written, also across restarts. The guest raises `start` before it overwrites a
//! record, and `end` after it has written one. A reader checks `start` again after it has read, so it needs no lock.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::InitConfig;

const PAGE_BYTES: u32 = 4096;
const ACKNOWLEDGED_AT: u32 = PAGE_BYTES;
const CONFIG_AT: u64 = 2 * PAGE_BYTES as u64;
const RING_AT: u64 = 256 << 10;
/// How much output is kept.
pub const RING_BYTES: u64 = 4 << 20;
/// The maximum length of one record's data.
pub const MAX_RECORD_BYTES: usize = 64 << 10;
const RECORD_HEADER_BYTES: u64 = 5;
/// How often a reader starts again because the guest has overtaken it.
const MAX_READ_ATTEMPTS: u32 = 8;
const ACKNOWLEDGEMENT_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    Stdout = 1,
    Stderr = 2,
}

/// How the command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Code(u8),
    Signal(u8),
}

/// The part of the disk that describes the output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Header {
    start: u64,
    end: u64,
    exit: Option<Exit>,
}

impl Header {
    fn encode(self) -> Vec<u8> {
        let exit = match self.exit {
            None => [0, 0],
            Some(Exit::Code(code)) => [1, code],
            Some(Exit::Signal(signal)) => [2, signal],
        };
        [&self.start.to_le_bytes()[..], &self.end.to_le_bytes(), &exit].concat()
    }

    /// A header that no init can have written counts as one without output.
    fn decode(bytes: &[u8; 18]) -> Self {
        let number = |at: usize| {
            bytes[at..]
                .first_chunk()
                .map_or(0, |chunk| u64::from_le_bytes(*chunk))
        };
        let start = number(0);
        let end = number(8);
        let exit = match bytes[16] {
            1 => Some(Exit::Code(bytes[17])),
            2 => Some(Exit::Signal(bytes[17])),
            _ => None,
        };
        let is_valid = start <= end && end - start <= RING_BYTES && end < u64::MAX / 2;
        if is_valid {
            Self { start, end, exit }
        } else {
            Self::default()
        }
    }
}

/// A piece of the output.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Output {
    pub records: Vec<(Stream, Vec<u8>)>,
    /// Where the next read continues.
    pub next_offset: u64,
    /// Where the output written so far ends.
    pub end_offset: u64,
    /// Whether output after the requested offset was overwritten or is damaged.
    pub has_gap: bool,
    /// Set once the command has ended and no output follows.
    pub exit: Option<Exit>,
}

/// An open exchange disk, on either side.
#[derive(Debug)]
pub struct Exchange(File);

impl Exchange {
    pub fn open(path: &Path) -> io::Result<Self> {
        OpenOptions::new().read(true).write(true).open(path).map(Self)
    }

    /// Prepares the file for a start of its guest. The output of earlier runs is kept.
    pub fn prepare(path: &Path, config: &InitConfig) -> io::Result<()> {
        let json = serde_json::to_vec(config)?;
        if CONFIG_AT + 8 + json.len() as u64 > RING_AT {
            return Err(io::Error::other("the command and its environment are too long"));
        }
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let exchange = Self(options.mode(0o600).open(path)?);
        exchange.0.set_len(RING_AT + RING_BYTES)?;
        let header = Header {
            exit: None,
            ..exchange.header()?
        };
        exchange.0.write_all_at(&header.encode(), 0)?;
        exchange
            .0
            .write_all_at(&(json.len() as u64).to_le_bytes(), CONFIG_AT)?;
        exchange.0.write_all_at(&json, CONFIG_AT + 8)
    }

    pub fn config(&self) -> io::Result<InitConfig> {
        let mut json = vec![0; self.number_at(CONFIG_AT)?.min(RING_AT) as usize];
        self.0.read_exact_at(&mut json, CONFIG_AT + 8)?;
        Ok(serde_json::from_slice(&json)?)
    }

    pub fn exit(&self) -> io::Result<Option<Exit>> {
        Ok(self.header()?.exit)
    }

    /// Lets the guest overwrite the output before `offset`.
    pub fn acknowledge(&self, offset: u64) -> io::Result<()> {
        if offset > self.number_at(ACKNOWLEDGED_AT.into())? {
            self.0
                .write_all_at(&offset.to_le_bytes(), ACKNOWLEDGED_AT.into())?;
        }
        Ok(())
    }

    /// Reads the records from `offset` on, until they exceed `max_bytes`.
    pub fn read(&self, offset: u64, max_bytes: u64) -> io::Result<Output> {
        for _ in 0..MAX_READ_ATTEMPTS {
            let header = self.header()?;
            // An offset beyond the end is from an earlier disk, as before a move to another node.
            let is_in_ring = (header.start..=header.end).contains(&offset);
            let first = if is_in_ring { offset } else { header.start };
            let mut output = self.read_records(first, header.end, max_bytes)?;
            if self.header()?.start <= first {
                output.has_gap |= !is_in_ring;
                output.exit = header.exit.filter(|_| output.next_offset == header.end);
                return Ok(output);
            }
        }
        let end = self.header()?.end;
        Ok(Output {
            next_offset: end,
            end_offset: end,
            has_gap: true,
            ..Output::default()
        })
    }

    fn read_records(&self, first: u64, end: u64, max_bytes: u64) -> io::Result<Output> {
        // The last record may begin just below `max_bytes`.
        let window = max_bytes + RECORD_HEADER_BYTES + MAX_RECORD_BYTES as u64;
        let bytes = self.read_ring(first, window.min(end - first))?;
        let mut rest = bytes.as_slice();
        let mut output = Output {
            next_offset: first,
            end_offset: end,
            ..Output::default()
        };
        while output.next_offset < end && output.next_offset - first < max_bytes {
            let record = parse_record_header(rest).and_then(|(stream, length)| {
                let (data, after) = rest[RECORD_HEADER_BYTES as usize..].split_at_checked(length)?;
                Some((stream, data, after))
            });
            let Some((stream, data, after)) = record else {
                output.has_gap = true;
                output.next_offset = end;
                break;
            };
            match output.records.last_mut() {
                Some((last_stream, last_data)) if *last_stream == stream => last_data.extend(data),
                _ => output.records.push((stream, data.to_vec())),
            }
            output.next_offset += RECORD_HEADER_BYTES + data.len() as u64;
            rest = after;
        }
        Ok(output)
    }

    /// Reads the header twice, because a read that overlaps the guest's write may mix two versions.
    fn header(&self) -> io::Result<Header> {
        let mut previous = None;
        let mut bytes = [0; 18];
        for _ in 0..MAX_READ_ATTEMPTS {
            self.0.read_exact_at(&mut bytes, 0)?;
            if previous.replace(bytes) == Some(bytes) {
                break;
            }
        }
        Ok(Header::decode(&bytes))
    }

    fn number_at(&self, position: u64) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.0.read_exact_at(&mut bytes, position)?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn read_ring(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length as usize];
        let (before_wrap, after_wrap) = bytes.split_at_mut(length_before_wrap(offset, length));
        self.0.read_exact_at(before_wrap, RING_AT + offset % RING_BYTES)?;
        self.0.read_exact_at(after_wrap, RING_AT)?;
        Ok(bytes)
    }

    /// Writes through the guest's page cache to the host's. The hypervisor does not pass this disk's flushes on.
    fn write_through(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, position)?;
        self.0.sync_data()
    }
}

fn length_before_wrap(offset: u64, length: u64) -> usize {
    length.min(RING_BYTES - offset % RING_BYTES) as usize
}

fn parse_record_header(bytes: &[u8]) -> Option<(Stream, usize)> {
    let (stream, rest) = bytes.split_first()?;
    let stream = match stream {
        1 => Stream::Stdout,
        2 => Stream::Stderr,
        _ => return None,
    };
    let length = u32::from_le_bytes(*rest.first_chunk()?) as usize;
    (length <= MAX_RECORD_BYTES).then_some((stream, length))
}

/// The guest's side of the output.
#[derive(Debug)]
pub struct Writer {
    exchange: Exchange,
    header: Header,
    waits_for_reader: bool,
}

impl Writer {
    pub fn new(exchange: Exchange, waits_for_reader: bool) -> io::Result<Self> {
        let header = exchange.header()?;
        Ok(Self {
            exchange,
            header,
            waits_for_reader,
        })
    }

    pub fn append(&mut self, stream: Stream, data: &[u8]) -> io::Result<()> {
        for chunk in data.chunks(MAX_RECORD_BYTES) {
            let record = [&[stream as u8][..], &(chunk.len() as u32).to_le_bytes(), chunk].concat();
            let length = record.len() as u64;
            self.make_room(length)?;
            let (before_wrap, after_wrap) = record.split_at(length_before_wrap(self.header.end, length));
            self.exchange.0.write_all_at(after_wrap, RING_AT)?;
            self.exchange
                .write_through(before_wrap, RING_AT + self.header.end % RING_BYTES)?;
            self.header.end += length;
            self.publish()?;
        }
        Ok(())
    }

    pub fn finish(&mut self, exit: Exit) -> io::Result<()> {
        self.header.exit = Some(exit);
        self.publish()
    }

    fn publish(&self) -> io::Result<()> {
        self.exchange.write_through(&self.header.encode(), 0)
    }

    /// Gives up the oldest records until `length` more bytes fit.
    fn make_room(&mut self, length: u64) -> io::Result<()> {
        let mut start = self.header.start;
        while self.header.end + length - start > RING_BYTES {
            let oldest = self.exchange.read_ring(start, RECORD_HEADER_BYTES)?;
            // A power cut on the host can leave records unwritten.
            let oldest_end =
                parse_record_header(&oldest).map(|(_, data)| start + RECORD_HEADER_BYTES + data as u64);
            start = oldest_end.unwrap_or(u64::MAX).min(self.header.end);
        }
        if start == self.header.start {
            return Ok(());
        }
        while self.waits_for_reader && self.acknowledged()? < start {
            std::thread::sleep(ACKNOWLEDGEMENT_POLL_INTERVAL);
        }
        self.header.start = start;
        self.publish()
    }

    fn acknowledged(&self) -> io::Result<u64> {
        // The host writes behind the back of the guest's page cache.
        let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
        posix_fadvise(
            &self.exchange.0,
            ACKNOWLEDGED_AT.into(),
            PAGE_BYTES.into(),
            advice,
        )?;
        self.exchange.number_at(ACKNOWLEDGED_AT.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ_BYTES: u64 = 1 << 20;

    fn open(path: &Path, waits_for_reader: bool) -> (Writer, Exchange) {
        Exchange::prepare(path, &InitConfig::default()).unwrap();
        let writer = Writer::new(Exchange::open(path).unwrap(), waits_for_reader).unwrap();
        (writer, Exchange::open(path).unwrap())
    }

    #[test]
    fn a_restart_keeps_the_output_and_clears_the_exit_status() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (mut writer, reader) = open(file.path(), false);
        writer.append(Stream::Stdout, b"one").unwrap();
        writer.append(Stream::Stderr, b"two").unwrap();
        writer.finish(Exit::Signal(9)).unwrap();
        assert_eq!(reader.read(0, 1).unwrap().exit, None, "output is left to read");
        assert_eq!(reader.read(0, READ_BYTES).unwrap().exit, Some(Exit::Signal(9)));

        let (mut writer, reader) = open(file.path(), false);
        writer.append(Stream::Stderr, b", three").unwrap();
        let output = reader.read(0, READ_BYTES).unwrap();
        let expected = [
            (Stream::Stdout, b"one".to_vec()),
            (Stream::Stderr, b"two, three".to_vec()),
        ];
        assert_eq!(output.records, expected);
        assert_eq!(output.exit, None);
        assert_eq!(reader.config().unwrap(), InitConfig::default());
    }

    #[test]
    fn a_writer_that_waits_loses_nothing_and_any_other_reports_a_gap() {
        let written: Vec<u8> = (0..RING_BYTES + 300_000)
            .map(|index| (index % 251) as u8)
            .collect();
        for waits_for_reader in [true, false] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let (mut writer, reader) = open(file.path(), waits_for_reader);
            let mut read = Vec::new();
            let mut has_gap = false;
            std::thread::scope(|scope| {
                let writing = scope.spawn(|| {
                    writer.append(Stream::Stdout, &written).unwrap();
                    writer.finish(Exit::Code(0)).unwrap();
                });
                // The reader starts when the ring is full.
                while !writing.is_finished() && reader.header().unwrap().end < RING_BYTES - 70_000 {
                    std::thread::yield_now();
                }
                if !waits_for_reader {
                    writing.join().unwrap();
                }
                let mut output = Output::default();
                while output.exit.is_none() {
                    reader.acknowledge(output.next_offset).unwrap();
                    output = reader.read(output.next_offset, READ_BYTES).unwrap();
                    has_gap |= output.has_gap;
                    read.extend(output.records.iter().flat_map(|(_, data)| data));
                }
            });
            assert!(written.ends_with(&read));
            assert_eq!(read.len() == written.len(), waits_for_reader);
            assert_eq!(has_gap, !waits_for_reader);
        }
    }

    #[test]
    fn a_guest_that_writes_garbage_cannot_stall_the_reader() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (_, reader) = open(file.path(), false);
        for (start, end, record) in [
            (0, 100, [1, 255, 255, 255, 255]),
            (0, 100, [1, 200, 0, 0, 0]),
            (0, 3, [1, 0, 0, 0, 0]),
            (0, 100, [9, 1, 0, 0, 0]),
            (7, 3, [1, 1, 0, 0, 0]),
            (u64::MAX - 9, u64::MAX, [1, 1, 0, 0, 0]),
        ] {
            let header = Header {
                start,
                end,
                exit: None,
            };
            reader.0.write_all_at(&header.encode(), 0).unwrap();
            reader.0.write_all_at(&record, RING_AT).unwrap();
            let output = reader.read(0, READ_BYTES).unwrap();
            assert_eq!(output.records, [], "{header:?}");
            assert_eq!(output.next_offset, output.end_offset, "{header:?}");
        }
    }
}
