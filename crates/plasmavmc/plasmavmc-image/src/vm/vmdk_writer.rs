//! Encodes a stream-optimized vmdk ("Virtual Disk Format 5.0"), the disk format of OVA files. A *grain* is
//! vmdk's unit of allocation. A *table* locates 512 consecutive grains, and the *directory* locates the
//! tables.
//!
//! ```text
//! header, descriptor | compressed grains, each table after its grains | directory | footer | end marker
//! ```

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::ZlibEncoder;

use crate::bytes::{SECTOR, is_zero};

const GRAIN_BYTES: u64 = 64 << 10;
const GRAIN_SECTORS: u64 = GRAIN_BYTES / SECTOR;
const TABLE_ENTRIES: usize = 512;
const DESCRIPTOR_SECTORS: u64 = 20;
/// Header flags: the newline test is valid, grains are compressed, and the file has markers.
const FLAGS: u32 = 0x3_0001;
/// The directory offset in the first header. It tells readers to take the real offset from the footer.
const DIRECTORY_AT_END: u64 = u64::MAX;

#[derive(Clone, Copy)]
enum Marker {
    End = 0,
    Table = 1,
    Directory = 2,
    Footer = 3,
}

/// An incremental vmdk encoder. It does no I/O: `write` and `finish` return the next bytes of the file.
#[derive(Debug)]
pub(super) struct VmdkWriter {
    capacity_sectors: u64,
    /// Encoded bytes that have not been returned to the caller yet.
    output: Vec<u8>,
    sectors_written: u64,
    /// The sector of each finished grain table, or 0 for a table without grains.
    directory: Vec<u32>,
    /// The sector of each grain in the current table, or 0 for an all-zero grain.
    table: Vec<u32>,
}

impl VmdkWriter {
    pub(super) fn new(size_bytes: u64) -> Self {
        let sectors = size_bytes.div_ceil(SECTOR);
        let mut writer = Self {
            capacity_sectors: sectors,
            output: Vec::new(),
            sectors_written: 0,
            directory: Vec::new(),
            table: Vec::new(),
        };
        // The descriptor declares a geometry of 255 heads and 63 sectors per track.
        let cylinders = sectors.div_ceil(255 * 63).min(65_535);
        let mut descriptor = format!(
            "# Disk DescriptorFile\nversion=1\nCID=fffffffe\nparentCID=ffffffff\ncreateType=\"streamOptimized\"\n\n\
             # Extent description\nRW {sectors} SPARSE \"disk.vmdk\"\n\n# The Disk Data Base\n#DDB\n\n\
             ddb.adapterType = \"lsilogic\"\nddb.geometry.cylinders = \"{cylinders}\"\nddb.geometry.heads = \"255\"\n\
             ddb.geometry.sectors = \"63\"\nddb.virtualHWVersion = \"4\"\n"
        )
        .into_bytes();
        // The header and the padded descriptor together fill the space of one grain.
        descriptor.resize((GRAIN_BYTES - SECTOR) as usize, 0);
        writer.append(&writer.header(DIRECTORY_AT_END));
        writer.append(&descriptor);
        writer
    }

    fn header(&self, directory_sector: u64) -> Vec<u8> {
        let mut header = b"KDMV".to_vec();
        header.extend(3_u32.to_le_bytes()); // version
        header.extend(FLAGS.to_le_bytes());
        header.extend(self.capacity_sectors.to_le_bytes());
        header.extend(GRAIN_SECTORS.to_le_bytes());
        header.extend(1_u64.to_le_bytes()); // the descriptor's first sector
        header.extend(DESCRIPTOR_SECTORS.to_le_bytes());
        header.extend((TABLE_ENTRIES as u32).to_le_bytes());
        header.extend(0_u64.to_le_bytes()); // no redundant directory
        header.extend(directory_sector.to_le_bytes());
        header.extend(GRAIN_SECTORS.to_le_bytes()); // sectors before the first grain

        // The remaining fields: the unclean-shutdown flag (0), the newline test characters, and the
        // compression algorithm (deflate).
        header.extend(b"\0\n \r\n\x01\0");
        header
    }

    /// Appends `bytes`, padded to a whole number of sectors.
    fn append(&mut self, bytes: &[u8]) {
        self.output.extend_from_slice(bytes);
        self.output
            .resize(self.output.len().next_multiple_of(SECTOR as usize), 0);
        self.sectors_written += (bytes.len() as u64).div_ceil(SECTOR);
    }

    fn current_sector(&self) -> io::Result<u32> {
        u32::try_from(self.sectors_written).map_err(|_| io::Error::other("a vmdk file cannot exceed 2 TiB"))
    }

    /// Appends a marker followed by `bytes`, and returns the sector at which `bytes` starts.
    fn append_metadata(&mut self, marker: Marker, bytes: &[u8]) -> io::Result<u32> {
        let sectors = (bytes.len() as u64).div_ceil(SECTOR);
        let mut marker_bytes = sectors.to_le_bytes().to_vec();
        marker_bytes.extend(0_u32.to_le_bytes()); // a size of zero tells metadata from a grain
        marker_bytes.extend((marker as u32).to_le_bytes());
        self.append(&marker_bytes);
        let position = self.current_sector();
        self.append(bytes);
        position
    }

    /// Finishes the first `count` grain tables, so that the directory has `count` entries. The current table
    /// is written out if it is among them. The tables after it have no grains, and get the entry 0.
    fn flush_tables_before(&mut self, count: usize) -> io::Result<()> {
        if self.directory.len() < count && !self.table.is_empty() {
            self.table.resize(TABLE_ENTRIES, 0);
            let table: Vec<u8> = self.table.drain(..).flat_map(u32::to_le_bytes).collect();
            let position = self.append_metadata(Marker::Table, &table)?;
            self.directory.push(position);
        }
        self.directory.resize(count, 0);
        Ok(())
    }

    /// Encodes `data` at disk offset `offset`, which must be grain-aligned and past all earlier data.
    /// All-zero grains are omitted.
    pub(super) fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<Vec<u8>> {
        let first_grain = (offset / GRAIN_BYTES) as usize;
        let next_unwritten_grain = self.directory.len() * TABLE_ENTRIES + self.table.len();
        if !offset.is_multiple_of(GRAIN_BYTES) || first_grain < next_unwritten_grain {
            return Err(io::Error::other(format!(
                "the data at byte {offset} is misaligned or out of order"
            )));
        }
        for (index, grain) in (first_grain..).zip(data.chunks(GRAIN_BYTES as usize)) {
            if is_zero(grain) {
                continue;
            }
            // Record the grain's position in its table. The grains that were skipped get the entry 0.
            self.flush_tables_before(index / TABLE_ENTRIES)?;
            self.table.resize(index % TABLE_ENTRIES, 0);
            self.table.push(self.current_sector()?);

            // Compress the grain, padded to its full size.
            let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(grain)?;
            encoder.write_all(&vec![0; GRAIN_BYTES as usize - grain.len()])?;
            let compressed = encoder.finish()?;

            // A grain is preceded by its sector in the disk and its compressed size.
            let disk_sector = index as u64 * GRAIN_SECTORS;
            let mut record = disk_sector.to_le_bytes().to_vec();
            record.extend((compressed.len() as u32).to_le_bytes());
            record.extend(compressed);
            self.append(&record);
        }
        Ok(std::mem::take(&mut self.output))
    }

    pub(super) fn finish(mut self) -> io::Result<Vec<u8>> {
        let table_count = self
            .capacity_sectors
            .div_ceil(GRAIN_SECTORS * TABLE_ENTRIES as u64);
        self.flush_tables_before(table_count as usize)?;
        let directory: Vec<u8> = self
            .directory
            .iter()
            .copied()
            .flat_map(u32::to_le_bytes)
            .collect();
        let position = self.append_metadata(Marker::Directory, &directory)?;
        self.append_metadata(Marker::Footer, &self.header(position.into()))?;
        self.append_metadata(Marker::End, &[])?;
        Ok(self.output)
    }
}
