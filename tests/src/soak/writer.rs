//! The soak's guest and its model of the disks, for scenarios on one machine.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, anyhow, ensure};
use rand::SeedableRng;

use super::api::text;
use super::disk::{Disk, Fill, Write};
use super::guest::{self, Guest};
use super::{LIMIT_S, Rng, poll};
use crate::Platform;

/// The most that the guest writes at once.
const BUFFER_BLOCKS: usize = 32;

/// What a guest's disks must hold, by serial number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents(BTreeMap<String, Disk>);

/// A guest of the image `writer` that changes its disks on request.
pub struct Writer {
    guest: Guest,
    rng: Rng,
    /// Every write that the guest has acknowledged.
    pub expected: Contents,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").finish_non_exhaustive()
    }
}

impl Writer {
    /// Imports the image.
    pub fn import_image(platform: &Platform) -> Result<()> {
        let dir = platform.sandbox().path();
        std::fs::write(dir.join("writer.raw"), guest::image(dir)?)?;
        platform
            .hearth("image import writer.raw --name writer --format raw")
            .dir(dir)
            .ok()
            .map(drop)
    }

    /// Reads the root disk and these volumes of a running VM, and leaves a mark in its memory.
    pub fn connect(platform: &Platform, vm: &str, volumes: &[&str]) -> Result<Self> {
        let mut guest = Guest::new(
            UdpSocket::bind("0.0.0.0:0")?,
            text(&platform.vm(vm)?["address"]).parse()?,
        )?;
        let mut disks = BTreeMap::from([(String::new(), guest.read("")?)]);
        for volume in volumes {
            let serial = text(&platform.json(&format!("volume show {volume}"))?["serial"]).to_owned();
            disks.insert(serial.clone(), guest.read(&serial)?);
        }
        guest.mark()?;
        Ok(Self {
            guest,
            rng: Rng::seed_from_u64(1),
            expected: Contents(disks),
        })
    }

    /// Fills, zeroes and trims some ranges of each disk.
    pub fn write(&mut self) -> Result<()> {
        for (serial, disk) in &mut self.expected.0 {
            for write in disk.random_writes(&mut self.rng) {
                self.guest.write(serial, &write)?;
                // QEMU ignores a trim while it copies the disk. What the guest reads next must stay.
                if !matches!(write.fill, Fill::Trim) || disk.check(&self.guest.read(serial)?, "").is_err() {
                    disk.apply(&write);
                }
            }
        }
        Ok(())
    }

    /// Fills blocks of 16 KiB of each volume with a word.
    pub fn fill(&mut self, blocks: std::ops::Range<usize>, word: u32) -> Result<()> {
        for (serial, disk) in self.expected.0.iter_mut().skip(1) {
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

    /// Compares every byte that the guest reads.
    pub fn check(&mut self) -> Result<()> {
        self.expected.0.iter().try_for_each(|(serial, disk)| {
            disk.check(&self.guest.read(serial)?, &format!("the disk `{serial}`"))
        })
    }

    /// Writes all the while. The guest must keep its memory and every byte.
    pub fn during(&mut self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        self.guest.mark()?;
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    self.write()?;
                    std::thread::sleep(std::time::Duration::from_millis(test_env::size(80, 20)));
                }
                self.write()
            });
            let result = work();
            is_done.store(true, Ordering::Relaxed);
            result.and(writing.join().map_err(|_| anyhow!("the writer panicked"))?)
        })?;
        ensure!(
            poll(LIMIT_S, || self.guest.info())?.is_marked,
            "the guest was restarted"
        );
        self.check()
    }
}
