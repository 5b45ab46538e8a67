//! Tests a guest's list of disks with a real QEMU: the boot order, the number of disks, limits and subclusters.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use plasmavmc_core::pci::Chipset;
use plasmavmc_hypervisor::kvm::layers::{Chain, Step, enable_tuning};
use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, AdoptOutcome, BootEntry, DiskBus, DiskId, DiskLimits, Hypervisor,
    ImageFormat, KvmBackend, Machine, MachineSpec, VolumeDisk,
};
use serde_json::{Value, json};
use tempfile::TempDir;
use test_env::wait;

use crate::monitor::{disk_io, qmp};
use crate::shell::{GUEST_TIMEOUT, Shell};
use crate::{qemu_volumes, sweep, tiny};

const MIB: u64 = 1 << 20;

/// 16-bit code that reads the second disk through the BIOS, as GRUB does. It prints `disk=1` if that works, and
/// `disk=0` otherwise.
const READ_SECOND_DISK: &[&[u8]] = &[
    &[0x31, 0xc0, 0x8e, 0xc0],                               // xor ax, ax; mov es, ax
    &[0xb8, 0x01, 0x02],                                     // mov ax, 0201h: read one sector
    &[0xbb, 0x00, 0x80],                                     // mov bx, 8000h: to this address
    &[0xb9, 0x01, 0x00],                                     // mov cx, 1: the first sector
    &[0xba, 0x81, 0x00],                                     // mov dx, 81h: of the second disk
    &[0xcd, 0x13],                                           // int 13h
    &[0xb3, b'1', 0x80, 0xdb, 0x00],                         // mov bl, '1'; sbb bl, 0
    &[0xba, 0xf8, 0x03],                                     // mov dx, COM1
    &[0xb0, b'd', 0xee, 0xb0, b'i', 0xee, 0xb0, b's', 0xee], // mov al, LETTER; out dx, al
    &[0xb0, b'k', 0xee, 0xb0, b'=', 0xee],
    &[0x88, 0xd8, 0xee],       // mov al, bl; out dx, al
    &[0xfa, 0xf4, 0xeb, 0xfc], // halt: cli; hlt; jmp halt
];

struct Fixture {
    _cleanup: sweep::ProcessCleanup,
    backend: KvmBackend,
    dir: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("vms");
        let accelerator = Accelerator {
            kind: AcceleratorKind::Tcg,
            reason: "test".to_owned(),
        };
        Self {
            backend: KvmBackend::new(&root, accelerator).unwrap(),
            _cleanup: sweep::ProcessCleanup(root),
            dir,
        }
    }

    async fn volumes(&self, count: usize) -> Vec<VolumeDisk> {
        let mut volumes = Vec::new();
        for number in 0..count {
            let volume = VolumeDisk {
                id: DiskId::try_from(format!("0199c2f2-7d3c-7a53-9b7e-{number:012}")).unwrap(),
                path: self.dir.path().join(format!("volume{number}.qcow2")),
                rbd: None,
                serial: Some(format!("{number:02}")),
            };
            volume_file::create(&volume.path, MIB, None).await.unwrap();
            volumes.push(volume);
        }
        volumes
    }

    /// Returns a machine whose guest is [`READ_SECOND_DISK`], on a disk of 16 MiB without zeros.
    fn boot_sector_guest(&self, name: &str, volumes: Vec<VolumeDisk>) -> MachineSpec {
        let mut disk = READ_SECOND_DISK.concat();
        disk.resize(510, 0);
        disk.extend([0x55, 0xaa]);
        disk.resize(16 << 20, 7);
        let image = self.dir.path().join(format!("{name}.raw"));
        fs::write(&image, disk).unwrap();
        let mut spec = qemu_volumes::spec(name, &image, volumes);
        spec.disk.format = ImageFormat::Raw;
        spec
    }

    /// Runs `work` on the machine's directory while no handle occupies its monitor.
    async fn with_monitor<T>(
        &self,
        machine: Box<dyn Machine>,
        work: impl FnOnce(&Path) -> T,
    ) -> (Box<dyn Machine>, T) {
        let id = machine.info().id.clone();
        drop(machine);
        let dir: PathBuf = self.backend.machine_dir(&id);
        let result = tokio::task::block_in_place(|| work(&dir));
        let AdoptOutcome::Running(machine) = self.backend.adopt(&id).await.unwrap() else {
            panic!("the guest has ended");
        };
        (machine, result)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_bios_sees_a_second_disk_only_if_it_has_a_boot_index() {
    let fixture = Fixture::new();
    let volumes = fixture.volumes(1).await;
    let both = vec![BootEntry::FirstDisk, BootEntry::Volume(volumes[0].id.clone())];
    for (bus, boot_entries, expected) in [
        (DiskBus::Scsi, Vec::new(), '0'),
        (DiskBus::Scsi, both.clone(), '1'),
        (DiskBus::Virtio, both, '1'),
    ] {
        let name = format!("{bus:?}{expected}").to_lowercase();
        let mut spec = fixture.boot_sector_guest(&name, volumes.clone());
        spec.hardware.root_bus = bus;
        spec.hardware.volume_buses = vec![bus];
        spec.hardware.boot_entries = boot_entries;
        let mut machine = fixture.backend.start(&spec).await.unwrap();
        let printed = wait::until_async("the guest has read its disk", GUEST_TIMEOUT, async || {
            let console = machine.console_history(4096).unwrap();
            String::from_utf8_lossy(&console)
                .split_once("disk=")?
                .1
                .chars()
                .next()
        });
        assert_eq!(printed.await, expected, "{name}");
        machine.end().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_guest_has_24_volumes_in_their_order_and_its_generation_id() {
    const GENERATION_ID: &str = "11111111-2222-4333-8444-555555555555";
    let image = match tiny::image() {
        Ok(image) => image,
        Err(reason) => return println!("SKIPPED: {reason}"),
    };
    let fixture = Fixture::new();
    let mut volumes = fixture.volumes(24).await;
    let last = volumes.pop().unwrap();
    let mut spec = qemu_volumes::spec("many", &image, volumes);
    spec.memory_mib = 192;
    spec.hardware.generation_id = Some(GENERATION_ID.to_owned());
    let mut guest = Shell::open(fixture.backend.start(&spec).await.unwrap()).await;

    guest.machine.plug(&last).await.unwrap();
    let expected = Vec::from_iter((0..24).map(|number| format!("{number:02}"))).concat();
    wait::until_async("the guest has all volumes in order", GUEST_TIMEOUT, async || {
        let serials = guest.run("cat /sys/block/vd[b-y]/serial; echo").await;
        (serials == expected).then_some(())
    })
    .await;
    let query = |dir: &Path| qmp(dir, "query-vm-generation-id", json!({}));
    let (mut machine, id) = fixture.with_monitor(guest.machine, query).await;
    assert_eq!(id["guid"], GENERATION_ID);
    machine.end().await.unwrap();
}

/// Returns each disk's limits on operations and on bytes, in ascending order.
fn limits_in_qemu(dir: &Path) -> Vec<(u64, u64)> {
    let devices = qmp(dir, "query-block", json!({}));
    let limit = |device: &Value, name: &str| device["inserted"][name].as_u64().unwrap();
    let devices = devices.as_array().unwrap().iter();
    let mut limits = Vec::from_iter(devices.map(|device| (limit(device, "iops"), limit(device, "bps"))));
    limits.sort_unstable();
    limits
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn limits_outlast_a_snapshot_and_a_small_write_above_it_stays_small() {
    const WRITES: u64 = 100;
    enable_tuning();
    let fixture = Fixture::new();
    let mut volumes = fixture.volumes(3).await;
    let absent = volumes.pop().unwrap().id;
    let mut spec = fixture.boot_sector_guest("limits", volumes.clone());
    spec.hardware.volume_buses = vec![DiskBus::Scsi, DiskBus::Sata];
    let mut machine = fixture.backend.start(&spec).await.unwrap();

    let limit = |iops, bytes_per_second| DiskLimits {
        iops,
        bytes_per_second,
    };
    let mut limits = BTreeMap::from([
        (None, limit(5000, 0)),
        (Some(volumes[0].id.clone()), limit(20, MIB)),
        (Some(volumes[1].id.clone()), limit(0, 2 * MIB)),
    ]);
    assert!(machine.limit_disks(&limits).await.unwrap());
    let root = [fixture.backend.root_disk(&spec.id).unwrap()];
    machine.layers().unwrap().freeze(&root).await.unwrap();
    let (mut machine, seen) = fixture.with_monitor(machine, limits_in_qemu).await;
    assert_eq!(seen, [(0, 2 * MIB), (20, MIB), (5000, 0)]);

    // A disk that is no longer listed loses its limit.
    limits.retain(|disk, _| disk.is_none());
    limits.insert(Some(absent), limit(30, 0));
    assert!(!machine.limit_disks(&limits).await.unwrap());
    let (mut machine, seen) = fixture.with_monitor(machine, limits_in_qemu).await;
    assert_eq!(seen, [(0, 0), (0, 0), (5000, 0)]);
    machine.end().await.unwrap();

    // Each write goes to another cluster.
    spec.volumes.clear();
    let machine = fixture.backend.start(&spec).await.unwrap();
    let write_and_measure = |dir: &Path| {
        let writes = (1..=WRITES).map(|cluster| format!("write -q {} 4k", cluster << 17));
        disk_io(dir, writes.chain(["flush".to_owned()]));
        root[0].active.metadata().unwrap().blocks() * 512
    };
    let (mut machine, allocated_bytes) = fixture.with_monitor(machine, write_and_measure).await;
    // Without subclusters, the writes would take 6.25 MiB.
    assert!(allocated_bytes < WRITES * 4096 + MIB, "{allocated_bytes}");
    machine.end().await.unwrap();
}

#[tokio::test]
async fn i440fx_boots_with_emulated_devices_and_the_most_volumes() {
    let fixture = Fixture::new();
    let volumes = fixture.volumes(24).await;
    let last = BootEntry::Volume(volumes[23].id.clone());
    let mut spec = fixture.boot_sector_guest("i440fx", volumes);
    spec.platform.chipset = Chipset::I440fx;
    // Any file serves as cloud-init's drive, which is on SATA like the root disk.
    spec.seed = Some(spec.disk.image.clone());
    spec.hardware.sata = true;
    spec.hardware.windows = true;
    spec.hardware.cdroms = vec![None, None];
    spec.hardware.volume_buses = vec![DiskBus::Sata, DiskBus::Scsi, DiskBus::Pvscsi, DiskBus::Virtio];
    spec.hardware.boot_entries = vec![BootEntry::FirstDisk, last];
    let mut machine = fixture.backend.start(&spec).await.unwrap();
    assert!(machine.platform().unwrap().machine_type.starts_with("pc-i440fx-"));
    wait::until_async("the guest has read its second disk", GUEST_TIMEOUT, async || {
        let console = machine.console_history(4096).unwrap();
        String::from_utf8_lossy(&console).contains("disk=1").then_some(())
    })
    .await;
    machine.end().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn layers_with_partly_written_clusters_are_merged_and_absorb_their_image() {
    enable_tuning();
    let fixture = Fixture::new();
    let spec = fixture.boot_sector_guest("merges", Vec::new());
    let root = [fixture.backend.root_disk(&spec.id).unwrap()];
    let write = |commands: &'static [&str]| {
        move |dir: &Path| disk_io(dir, commands.iter().map(|command| (*command).to_owned()))
    };
    let mut machine = fixture.backend.start(&spec).await.unwrap();
    for flattens in [false, true] {
        (machine, ()) = fixture
            .with_monitor(machine, write(&["write -q -P 1 1M 128k"]))
            .await;
        let parent = machine.layers().unwrap().freeze(&root).await.unwrap().remove(0);
        // The child has the start of a cluster. In the first round it is also the larger layer.
        let child_writes = write(&["write -q -P 2 1M 4k", "write -q -P 3 4M 4M", "flush"]);
        (machine, ()) = fixture.with_monitor(machine, child_writes).await;

        let mut step = Some(if flattens {
            Step::Flatten
        } else {
            Step::MergeActive(parent)
        });
        while let Some(current) = step {
            let layers = machine.layers().unwrap();
            if let Step::Remove(_) = current {
                root[0].apply(&current).await.unwrap();
            } else {
                assert!(layers.begin_merge(&root[0], &current).await.unwrap());
                while !layers.merge_is_done().await.unwrap() {
                    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
                }
            }
            step = root[0].tree().unwrap().next_step();
        }
    }
    machine.end().await.unwrap();
    assert!(Chain::read(&root[0].active).unwrap().frozen.is_empty());
    let qemu_io = |path: &Path, commands: &[&str]| {
        let mut process = std::process::Command::new("qemu-io");
        process.args(commands.iter().flat_map(|command| ["-c", command]));
        assert!(process.arg(path).status().unwrap().success(), "{commands:?}");
    };
    qemu_io(
        &root[0].active,
        &["read -q -P 2 1M 4k", "read -q -P 1 1028k 124k"],
    );

    let dir = tempfile::tempdir().unwrap();
    let mut disk_spec = spec.disk.clone();
    disk_spec.image = dir.path().join("image");
    disk_spec.format = ImageFormat::Raw;
    fs::write(&disk_spec.image, vec![4; 1 << 20]).unwrap();
    let mut disk = root[0].clone();
    disk.active = dir.path().join("disk.qcow2");
    disk.create_root(&disk_spec).await.unwrap();
    qemu_io(&disk.active, &["write -q -P 5 0 4k"]);
    disk.absorb_image().await.unwrap();
    fs::remove_file(&disk_spec.image).unwrap();
    qemu_io(&disk.active, &["read -q -P 5 0 4k", "read -q -P 4 4k 1020k"]);
}
