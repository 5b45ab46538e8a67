//! Usage history in round-robin files of a fixed size: one for the node and one for each VM.
//!
//! ```text
//!   file: header (magic, version u32, padding) | slots of tier 0 | of tier 1 | of tier 2        all little-endian
//!   slot: start of its step u32 | 12 x sample count u16 | 12 x average f32 | checksum u32
//! ```
//!
//! A *tier* is a ring of slots at one time resolution, and a slot holds the averages of one time *step*.
//! A sample updates one slot in each tier. Nothing is synced: a crash may lose recent samples, and a
//! partially written slot fails its checksum and reads as a gap.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use plasmavmc_client::agent::{UsageHistory, UsagePoint};
use plasmavmc_client::metrics::METRIC_COUNT;
use plasmavmc_hypervisor::MachineId;

/// One value for each of `all_metrics`.
pub(super) type MetricValues = [Option<f64>; METRIC_COUNT];
/// The metric of each series in a file, as an index into [`MetricValues`].
type Series = [usize; SERIES_COUNT];

const MAGIC: &[u8; 12] = b"hearth-usage";
const VERSION: u32 = 1;
const SERIES_COUNT: usize = 12;
const NODE_SERIES: Series = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11];
/// A VM has no storage metrics. Its last two series hold the metrics that only VMs have.
const VM_SERIES: Series = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 12, 13];
const SLOT_BYTES: usize = 80;
/// Offsets within a slot, as in the diagram above.
const COUNTS_OFFSET: usize = size_of::<u32>();
const AVERAGES_OFFSET: usize = COUNTS_OFFSET + size_of::<u16>() * SERIES_COUNT;
const CHECKSUM_OFFSET: usize = AVERAGES_OFFSET + size_of::<f32>() * SERIES_COUNT;
const _: () = assert!(
    CHECKSUM_OFFSET + size_of::<u32>() == SLOT_BYTES,
    "another metric needs another version"
);

/// A ring of slots with one time resolution.
#[derive(Clone, Copy)]
struct Tier {
    step_s: u32,
    slots: u32,
    /// Index of the tier's first slot in the file. The header occupies slot 0.
    first_slot: u32,
}

/// The tiers cover one hour, one day and 30 days.
const TIERS: [Tier; 3] = [
    Tier {
        step_s: 10,
        slots: 360,
        first_slot: 1,
    },
    Tier {
        step_s: 120,
        slots: 720,
        first_slot: 361,
    },
    Tier {
        step_s: 3600,
        slots: 720,
        first_slot: 1081,
    },
];
const FILE_BYTES: usize = (TIERS[2].first_slot + TIERS[2].slots) as usize * SLOT_BYTES;

impl Tier {
    /// Returns the start of the step that contains `time_s`.
    const fn step_start_s(self, time_s: u32) -> u32 {
        time_s - time_s % self.step_s
    }

    /// Returns the file offset of the slot for `time_s`.
    const fn offset(self, time_s: u32) -> usize {
        let ring_index = (time_s / self.step_s) % self.slots;
        (self.first_slot + ring_index) as usize * SLOT_BYTES
    }

    /// Returns the slot of the step that starts at `time_s`, if the file has a valid one.
    fn slot(self, file_bytes: &[u8], time_s: u32) -> Option<Slot> {
        let offset = self.offset(time_s);
        Slot::decode(file_bytes.get(offset..offset + SLOT_BYTES)?, time_s)
    }
}

#[derive(Debug, Default)]
struct Slot {
    time_s: u32,
    counts: [u16; SERIES_COUNT],
    averages: [f32; SERIES_COUNT],
}

impl Slot {
    /// Decodes a slot. Returns `None` if it is damaged or belongs to a step other than the one that starts at
    /// `time_s`.
    fn decode(bytes: &[u8], time_s: u32) -> Option<Self> {
        let (body, checksum) = bytes.split_last_chunk::<4>()?;
        if !body.starts_with(&time_s.to_le_bytes()) || crc32fast::hash(body).to_le_bytes() != *checksum {
            return None;
        }
        let (counts, _) = body[COUNTS_OFFSET..].as_chunks();
        let (averages, _) = body[AVERAGES_OFFSET..].as_chunks();
        Some(Self {
            time_s,
            counts: std::array::from_fn(|index| u16::from_le_bytes(counts[index])),
            averages: std::array::from_fn(|index| f32::from_le_bytes(averages[index])),
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.time_s.to_le_bytes().to_vec();
        bytes.extend(self.counts.iter().flat_map(|count| count.to_le_bytes()));
        bytes.extend(self.averages.iter().flat_map(|average| average.to_le_bytes()));
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    /// Folds a sample into the running averages.
    fn add(&mut self, series: Series, sample: &MetricValues) {
        for ((count, average), metric) in self.counts.iter_mut().zip(&mut self.averages).zip(series) {
            if let Some(value) = sample[metric] {
                *count = count.saturating_add(1);
                *average += (value as f32 - *average) / f32::from(*count);
            }
        }
    }

    fn point(&self, series: Series) -> UsagePoint {
        let mut values = MetricValues::default();
        for ((count, average), metric) in self.counts.into_iter().zip(self.averages).zip(series) {
            values[metric] = (count > 0).then_some(average.into());
        }
        wire_point(self.time_s.into(), &values)
    }
}

/// Builds a point of the agent protocol, in which a metric without a value is NaN.
pub(super) fn wire_point(time_s: u64, values: &MetricValues) -> UsagePoint {
    let values = values.map(|value| value.map_or(f32::NAN, |value| value as f32));
    UsagePoint {
        time_s,
        values: values.to_vec(),
    }
}

const fn series_of(vm: Option<&MachineId>) -> Series {
    if vm.is_some() { VM_SERIES } else { NODE_SERIES }
}

/// The history files of this node. `vm: None` means the node itself.
#[derive(Debug)]
pub(crate) struct History {
    directory: PathBuf,
}

impl History {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            directory: data_dir.join("metrics"),
        }
    }

    fn path(&self, vm: Option<&MachineId>) -> PathBuf {
        self.directory
            .join(vm.map_or_else(|| "node".to_owned(), |id| format!("vm-{id}")))
    }

    /// Opens a history file, and initialises it if it is new or has no header.
    fn open(&self, vm: Option<&MachineId>) -> io::Result<File> {
        fs::create_dir_all(&self.directory)?;
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).open(self.path(vm))?;
        let mut header = [0; 16];
        let has_header = file.read_exact_at(&mut header, 0).is_ok() && check_header(&header)?;
        if !has_header {
            file.set_len(FILE_BYTES as u64)?;
            file.write_all_at(&[&MAGIC[..], &VERSION.to_le_bytes()].concat(), 0)?;
        }
        Ok(file)
    }

    pub(super) fn add(&self, vm: Option<&MachineId>, now_s: u64, sample: &MetricValues) -> io::Result<()> {
        let file = self.open(vm)?;
        let now_s = u32::try_from(now_s).map_err(io::Error::other)?;
        for tier in TIERS {
            let time_s = tier.step_start_s(now_s);
            let offset = tier.offset(now_s) as u64;
            let mut bytes = [0; SLOT_BYTES];
            let stored = match file.read_exact_at(&mut bytes, offset) {
                Ok(()) => Slot::decode(&bytes, time_s),
                Err(_) => None,
            };
            // Start afresh if the slot is unreadable or still holds a step from the previous turn of the
            // ring.
            let mut slot = stored.unwrap_or_default();
            slot.time_s = time_s;
            slot.add(series_of(vm), sample);
            file.write_all_at(&slot.encode(), offset)?;
        }
        Ok(())
    }

    /// Reads the last `since_s` seconds from the finest tier that covers that range.
    pub(crate) fn read(&self, vm: Option<&MachineId>, now_s: u64, since_s: u64) -> io::Result<UsageHistory> {
        let covers_range = |tier: &Tier| u64::from(tier.step_s * tier.slots) >= since_s;
        let tier = TIERS.into_iter().find(covers_range).unwrap_or(TIERS[2]);
        let bytes = match fs::read(self.path(vm)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            other => other?,
        };
        check_header(&bytes)?;
        let now_s = u32::try_from(now_s).map_err(io::Error::other)?;
        let steps = u32::try_from(since_s.div_ceil(tier.step_s.into())).unwrap_or(u32::MAX);
        let max_age_steps = steps.min(tier.slots - 1);

        // Collect the points from oldest to newest. A step without a valid slot is a gap.
        let mut points = Vec::new();
        for age_steps in (0..=max_age_steps).rev() {
            if let Some(time_s) = tier.step_start_s(now_s).checked_sub(age_steps * tier.step_s)
                && let Some(slot) = tier.slot(&bytes, time_s)
            {
                points.push(slot.point(series_of(vm)));
            }
        }
        Ok(UsageHistory {
            step_s: tier.step_s,
            points,
        })
    }

    pub(crate) fn remove(&self, vm: &MachineId) {
        match fs::remove_file(self.path(Some(vm))) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%vm, %error, "cannot remove the VM's metrics");
            }
            _ => {}
        }
    }

    /// Returns a VM's history file, hex-encoded, to send to its migration target. The result is empty if
    /// there is no history.
    pub(crate) fn export(&self, vm: &MachineId) -> String {
        hex::encode(fs::read(self.path(Some(vm))).unwrap_or_default())
    }

    /// Stores a history that [`Self::export`] returned on another node. Errors are only logged, because
    /// metrics must not fail a migration.
    pub(crate) fn import(&self, vm: &MachineId, exported: &str) {
        let bytes = hex::decode(exported).unwrap_or_default();
        if bytes.len() == FILE_BYTES
            && check_header(&bytes).unwrap_or(false)
            && let Err(error) = self.open(Some(vm)).and_then(|file| file.write_all_at(&bytes, 0))
        {
            tracing::warn!(%vm, %error, "cannot store the metrics of a migrating VM");
        }
    }
}

/// Returns whether `bytes` begin with a header. Fails if the file has a newer version, which must not be
/// overwritten.
fn check_header(bytes: &[u8]) -> io::Result<bool> {
    let Some(version_bytes) = bytes.strip_prefix(MAGIC).and_then(<[u8]>::first_chunk) else {
        return Ok(false);
    };
    let version = u32::from_le_bytes(*version_bytes);
    if version > VERSION {
        return Err(io::Error::other(format!(
            "the metrics file has format version {version}, but this build of Hearth reads only up to version {VERSION}"
        )));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use plasmavmc_client::metrics::MetricHistory;

    use super::*;

    /// A time at which a step begins in every tier.
    const START: u64 = 1_800_000_000;

    /// Returns a sample in which only the first metric has a value.
    fn sample(value: f64) -> MetricValues {
        std::array::from_fn(|index| (index == 0).then_some(value))
    }

    /// Returns the seconds since `START` and the first metric's value for each point.
    fn first_series(history: &UsageHistory) -> Vec<(u64, f32)> {
        Vec::from_iter(
            history
                .points
                .iter()
                .map(|point| (point.time_s - START, point.values[0])),
        )
    }

    #[test]
    fn tiers_average_and_old_samples_are_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let history = History::new(directory.path());
        assert!(history.read(None, START, 60).unwrap().points.is_empty());
        for (offset_s, value) in [(1, 1.0), (11, 3.0), (125, 8.0), (3601, 5.0)] {
            history.add(None, START + offset_s, &sample(value)).unwrap();
        }
        let read = |since_s| history.read(None, START + 3605, since_s).unwrap();
        // In the tier with 10 s steps, the last sample has overwritten the first, which is an hour older.
        assert_eq!(first_series(&read(60)), [(3600, 5.0)]);
        assert_eq!(first_series(&read(3600)), [(10, 3.0), (120, 8.0), (3600, 5.0)]);
        // A 2 min step averages the first two samples, and a 1 h step the first three.
        assert_eq!(first_series(&read(86_400)), [(0, 2.0), (120, 8.0), (3600, 5.0)]);
        assert_eq!(first_series(&read(u64::MAX)), [(0, 4.0), (3600, 5.0)]);
        // The second metric has no samples.
        assert!(read(60).points[0].values[1].is_nan());
        assert_eq!(fs::metadata(history.path(None)).unwrap().len(), FILE_BYTES as u64);
    }

    #[test]
    fn a_damaged_slot_is_a_gap_and_a_newer_file_is_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let history = History::new(directory.path());
        history.add(None, START, &sample(1.0)).unwrap();
        history.add(None, START + 10, &sample(2.0)).unwrap();
        // Damage the slot of the first sample.
        let file = history.open(None).unwrap();
        let first_average_offset = TIERS[0].offset(START as u32) + AVERAGES_OFFSET;
        file.write_all_at(b"x", first_average_offset as u64).unwrap();
        assert_eq!(
            first_series(&history.read(None, START + 10, 60).unwrap()),
            [(10, 2.0)]
        );

        // Set the file's version to 2, which this build does not know.
        file.write_all_at(&[2], MAGIC.len() as u64).unwrap();
        let before = fs::read(history.path(None)).unwrap();
        assert!(history.add(None, START + 20, &sample(3.0)).is_err());
        assert!(history.read(None, START + 20, 60).is_err());
        assert_eq!(fs::read(history.path(None)).unwrap(), before);
    }

    #[test]
    fn a_node_and_a_vm_each_keep_their_own_metrics() {
        let directory = tempfile::tempdir().unwrap();
        let history = History::new(directory.path());
        let vm = MachineId::try_from("web".to_owned()).unwrap();
        let indexes = std::array::from_fn(|index| Some(index as f64));
        let last_four = |subject| {
            history.add(subject, START, &indexes).unwrap();
            let history = MetricHistory::from(history.read(subject, START, 60).unwrap());
            let point = &history.points[0];
            [
                point.storage_used_bytes,
                point.storage_size_bytes,
                point.host_memory_bytes,
                point.cpus_waiting,
            ]
        };
        assert_eq!(last_four(None), [Some(10.0), Some(11.0), None, None]);
        assert_eq!(last_four(Some(&vm)), [None, None, Some(12.0), Some(13.0)]);
    }

    #[test]
    fn a_history_moves_to_another_node() {
        let directory = tempfile::tempdir().unwrap();
        let [source, target] = ["a", "b"].map(|node| History::new(&directory.path().join(node)));
        let vm = MachineId::try_from("web".to_owned()).unwrap();
        source.add(Some(&vm), START, &sample(1.0)).unwrap();
        target.import(&vm, "junk");
        assert!(!target.path(Some(&vm)).exists());
        target.import(&vm, &source.export(&vm));
        assert_eq!(
            first_series(&target.read(Some(&vm), START, 60).unwrap()),
            [(0, 1.0)]
        );
        source.remove(&vm);
        assert_eq!(source.export(&vm), "");
    }
}
