//! Makes the soak test's guest and disk model available to single-machine scenarios. That guest is a tiny
//! program that reads and writes its disks on requests over UDP.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, anyhow, ensure};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::api::text;
use super::disk::{Disk, Fill, Write};
use super::guest::{self, Guest};
use super::polling::{TIMEOUT_S, poll};
use crate::Platform;

/// Maximum number of blocks in one write request to the guest.
const BUFFER_BLOCKS: usize = 32;

/// The expected contents of a guest's disks, by serial number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents(BTreeMap<String, Disk>);

/// A guest that runs the image `writer` and writes to its disks on request.
pub struct Writer {
    guest: Guest,
    rng: ChaCha8Rng,
    /// The disk contents after every write that the guest has acknowledged.
    pub expected: Contents,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").finish_non_exhaustive()
    }
}

impl Writer {
    /// Builds the guest image and imports it as `writer`.
    pub fn import_image(platform: &Platform) -> Result<()> {
        let dir = platform.sandbox().path();
        std::fs::write(dir.join("writer.raw"), guest::build_image(dir)?)?;
        platform
            .hearth("image import writer.raw --name writer --format raw")
            .dir(dir)
            .ok()
            .map(drop)
    }

    /// Connects to a running VM, reads its root disk and `volumes`, and sets a mark in its memory to detect
    /// restarts.
    pub fn connect(platform: &Platform, vm: &str, volumes: &[&str]) -> Result<Self> {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        let address = text(&platform.vm(vm)?["address"]).parse()?;
        let mut guest = Guest::new(socket, address)?;
        let root_disk = guest.read(guest::ROOT_SERIAL)?;
        let mut disks = BTreeMap::from([(guest::ROOT_SERIAL.to_owned(), root_disk)]);
        for volume in volumes {
            let serial = text(&platform.json(&format!("volume show {volume}"))?["serial"]).to_owned();
            disks.insert(serial.clone(), guest.read(&serial)?);
        }
        guest.mark()?;
        Ok(Self {
            guest,
            rng: ChaCha8Rng::seed_from_u64(1),
            expected: Contents(disks),
        })
    }

    /// Fills, zeroes and trims some ranges of each disk.
    pub fn write(&mut self) -> Result<()> {
        for (serial, disk) in &mut self.expected.0 {
            for write in disk.random_writes(&mut self.rng) {
                self.guest.write(serial, &write)?;
                // QEMU ignores a trim while it copies the disk. So the disk is read back after a trim. If it
                // still has the old contents, they remain the expected ones.
                let is_ignored_trim = matches!(write.fill, Fill::Trim)
                    && disk.check(&self.guest.read(serial)?, "a disk").is_ok();
                if !is_ignored_trim {
                    disk.apply(&write);
                }
            }
        }
        Ok(())
    }

    /// Fills the given 16 KiB blocks of each volume with `word`.
    pub fn fill(&mut self, blocks: std::ops::Range<usize>, word: u32) -> Result<()> {
        for (serial, disk) in &mut self.expected.0 {
            if serial == guest::ROOT_SERIAL {
                continue;
            }
            for first in blocks.clone().step_by(BUFFER_BLOCKS) {
                let write = Write {
                    blocks: first..blocks.end.min(first + BUFFER_BLOCKS),
                    fill: if word == 0 { Fill::Zero } else { Fill::Data(word) },
                };
                self.guest.write(serial, &write)?;
                disk.apply(&write);
            }
        }
        Ok(())
    }

    /// Makes the guest read all its disks, and compares them with the expected contents.
    pub fn check(&mut self) -> Result<()> {
        for (serial, disk) in &self.expected.0 {
            disk.check(&self.guest.read(serial)?, &format!("the disk `{serial}`"))?;
        }
        Ok(())
    }

    /// Runs `work` while the guest keeps writing, then checks that the guest has not restarted and has lost
    /// no data.
    pub fn write_during(&mut self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        self.guest.mark()?;
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let writer_thread = scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    self.write()?;
                    // The full test run writes more often than the quick one.
                    let pause_ms = test_env::size(80, 20);
                    std::thread::sleep(std::time::Duration::from_millis(pause_ms));
                }
                // Write once more after `work` has ended.
                self.write()
            });
            let work_result = work();
            is_done.store(true, Ordering::Relaxed);
            let write_result = writer_thread.join().map_err(|_| anyhow!("the writer panicked"))?;
            work_result.and(write_result)
        })?;
        let info = poll(TIMEOUT_S, || self.guest.info())?;
        ensure!(info.is_marked, "the guest was restarted");
        self.check()
    }
}
