//! Tests volumes with a real QEMU and the tiny image (a minimal Linux for tests): hot-plug, online resize,
//! copy, unplug, and attachment to another guest.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use plasmavmc_hypervisor::kvm::{Confinement, Settings, volume_file};
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, DiskId, DiskSpec, Hypervisor, ImageFormat, KvmBackend, MachineId,
    MachineSpec, VolumeDisk,
};
use test_env::wait;
use tokio::time::sleep;

use crate::shell::{GUEST_TIMEOUT, Shell};
use crate::{sweep, tiny};

const MIB: u64 = 1 << 20;
const SECTOR_BYTES: u64 = 512;

pub(crate) fn spec(name: &str, image: &Path, volumes: Vec<VolumeDisk>) -> MachineSpec {
    MachineSpec {
        id: MachineId::try_from(format!("qemu-vol-{name}-{}", std::process::id())).unwrap(),
        epoch: 1,
        generation: 1,
        name: name.to_owned(),
        vcpus: 1,
        memory_mib: 128,
        hotplug: Default::default(),
        disk: DiskSpec {
            image: image.to_owned(),
            format: ImageFormat::Qcow2,
            size_bytes: 0,
        },
        seed: None,
        seed_url: None,
        nic: None,
        movable: false,
        volumes,
        boot_volume: None,
        rescue: None,
        platform: plasmavmc_hypervisor::Platform::default(),
        hardware: Default::default(),
        uuid: None,
        root_serial: None,
        microvm: Default::default(),
    }
}

impl Shell {
    /// Waits until the guest sees the volume, identified by its serial number, and returns its device name.
    async fn wait_for_disk(&mut self, id: &DiskId) -> String {
        // Prints the name of each virtio disk that has this serial number, such as `vdb`.
        let script = format!(
            "for d in /sys/block/vd*; do [ \"$(cat $d/serial)\" = {} ] && echo ${{d##*/}}; done",
            id.serial()
        );
        wait::until_async("the guest sees the disk", GUEST_TIMEOUT, async || {
            let name = self.run(&script).await;
            if name.is_empty() { None } else { Some(name) }
        })
        .await
    }

    /// Writes a line of text to sector 7 of the device.
    async fn write_line(&mut self, device: &str, text: &str) {
        let command = format!("echo {text} | dd of=/dev/{device} bs=512 seek=7 conv=sync,fsync 2>/dev/null");
        self.run(&command).await;
    }

    /// Reads the line that [`Self::write_line`] wrote.
    async fn read_line(&mut self, device: &str) -> String {
        let command = format!("dd if=/dev/{device} bs=512 skip=7 count=1 2>/dev/null | head -n 1");
        self.run(&command).await
    }

    /// Unplugs the volume, repeating the request until QEMU has closed it.
    pub(crate) async fn unplug_and_wait(&mut self, id: &DiskId) {
        let started = Instant::now();
        // Backdate this, so that the first request is sent at once.
        let mut last_request = Instant::now() - GUEST_TIMEOUT;
        loop {
            let disks = self.machine.disks().await.unwrap();
            let Some(disk) = disks.iter().find(|disk| disk.id == *id) else {
                break;
            };
            // The guest may miss a request, so it is repeated. Once the guest has released the device, one
            // more call closes the file.
            let is_request_due = last_request.elapsed() > Duration::from_secs(3);
            if is_request_due || !disk.in_guest {
                self.machine.unplug(id).await.unwrap();
                last_request = Instant::now();
            }
            assert!(
                started.elapsed() < GUEST_TIMEOUT,
                "the guest does not release the disk"
            );
            sleep(Duration::from_millis(100)).await;
        }
        println!("released after {:.2} s", started.elapsed().as_secs_f64());
    }
}

#[tokio::test]
async fn a_volume_is_plugged_resized_copied_and_moved_to_another_guest() {
    if test_env::requires_full("volumes without an agent") {
        return;
    }
    let image = match tiny::image() {
        Ok(image) => image,
        Err(reason) => return println!("SKIPPED: {reason}"),
    };
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("vms");
    let _cleanup = sweep::ProcessCleanup(root.clone());
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    };
    let backend = KvmBackend::new(&root, accelerator).unwrap();
    let id = DiskId::try_from("0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned()).unwrap();
    let disk = VolumeDisk {
        id: id.clone(),
        path: dir.path().join("volume.qcow2"),
        rbd: None,
        serial: None,
    };
    volume_file::create(&disk.path, 16 * MIB, None).await.unwrap();

    // Guest A boots without the volume, and gets it while it runs.
    let spec_a = spec("a", &image, Vec::new());
    let mut guest_a = Shell::open(backend.start(&spec_a).await.unwrap()).await;
    let device = plug_write_and_grow(&mut guest_a, &id, &disk).await;

    // While the volume is attached, neither another QEMU nor `qemu-img resize` can open it.
    let spec_b = spec("b", &image, vec![disk.clone()]);
    let error = backend.start(&spec_b).await.unwrap_err().to_string();
    assert!(
        error.contains("lock") || error.contains("another process"),
        "{error}"
    );
    assert!(volume_file::grow(&disk.path, 32 * MIB).await.is_err());

    check_copy(&mut guest_a, &id, &device, dir.path()).await;

    // Simulate a restart of the node's agent, which then adopts the running process. The adopted machine
    // still reports the attached volume.
    let Shell { machine, console, .. } = guest_a;
    drop((machine, console));
    let plasmavmc_hypervisor::AdoptOutcome::Running(machine) = backend.adopt(&spec_a.id).await.unwrap()
    else {
        panic!("not adopted")
    };
    let console = machine.console().await.unwrap();
    let mut guest_a = Shell::attach(machine, console);
    let plugged = guest_a.machine.disks().await.unwrap();
    assert_eq!(plugged.len(), 1);
    assert!(plugged[0].in_guest);
    assert_eq!(plugged[0].size_bytes, 24 * MIB);

    // After the unplug, guest A has only its root disk.
    guest_a.unplug_and_wait(&id).await;
    assert_eq!(guest_a.run("ls /sys/block | grep -c vd").await, "1");

    // Guest B can now start with the volume.
    let mut guest_b = Shell::open(backend.start(&spec_b).await.unwrap()).await;
    check_move_between_guests(&mut guest_a, &id, &mut guest_b, &disk).await;
    for machine in [&spec_a, &spec_b] {
        backend.delete(&machine.id).await.unwrap();
    }
    assert_eq!(volume_file::size(&disk.path).await.unwrap(), Some(24 * MIB));
}

/// Plugs the volume twice, which is idempotent, writes to it and grows it. Returns its device name.
async fn plug_write_and_grow(guest_a: &mut Shell, id: &DiskId, disk: &VolumeDisk) -> String {
    assert_eq!(guest_a.machine.disks().await.unwrap(), []);
    guest_a.machine.plug(disk).await.unwrap();
    guest_a.machine.plug(disk).await.unwrap();
    let device = guest_a.wait_for_disk(id).await;
    assert_eq!(
        guest_a.run(&format!("cat /sys/block/{device}/size")).await,
        (16 * MIB / SECTOR_BYTES).to_string()
    );
    guest_a.write_line(&device, "written by a").await;
    guest_a.machine.grow(id, 24 * MIB).await.unwrap();
    wait::until_async("the guest sees the new size", GUEST_TIMEOUT, async || {
        guest_a.run(&format!("cat /sys/block/{device}/size")).await == (24 * MIB / SECTOR_BYTES).to_string()
    })
    .await;
    device
}

/// A copy captures the disk at the time it starts, without the guest's later writes.
async fn check_copy(guest_a: &mut Shell, id: &DiskId, device: &str, dir: &Path) {
    let copy = VolumeDisk {
        id: DiskId::try_from("0199c2f2-7d3c-7a53-9b7e-000000000002".to_owned()).unwrap(),
        path: dir.join("copy.qcow2"),
        rbd: None,
        serial: None,
    };
    guest_a.machine.start_copy(id, &copy.path).await.unwrap();
    guest_a.write_line(device, "written after").await;
    let started = Instant::now();
    wait::until_async("the copy completes", GUEST_TIMEOUT, async || {
        guest_a.machine.poll_copy(id).await.unwrap()
    })
    .await;
    println!("copied after {:.2} s", started.elapsed().as_secs_f64());
    guest_a.machine.plug(&copy).await.unwrap();
    let copy_device = guest_a.wait_for_disk(&copy.id).await;
    assert_eq!(guest_a.read_line(&copy_device).await, "written by a");
    // Restore the first text, which `check_move_between_guests` expects.
    guest_a.write_line(device, "written by a").await;
    guest_a.unplug_and_wait(&copy.id).await;
}

/// Guest B has the volume and reads what guest A wrote. Guest A is locked out until B releases the volume.
async fn check_move_between_guests(guest_a: &mut Shell, id: &DiskId, guest_b: &mut Shell, disk: &VolumeDisk) {
    let device_in_b = guest_b.wait_for_disk(id).await;
    assert_eq!(guest_b.read_line(&device_in_b).await, "written by a");
    let plug_error = guest_a.machine.plug(disk).await.unwrap_err().to_string();
    assert!(plug_error.contains("lock"), "{plug_error}");
    assert_eq!(
        guest_a.machine.disks().await.unwrap(),
        [],
        "a failed plug must not leave a block node open"
    );
    guest_b.unplug_and_wait(id).await;
    guest_a.machine.plug(disk).await.unwrap();
    guest_a.wait_for_disk(id).await;
}

#[tokio::test]
async fn volumes_get_free_ports_before_the_firmware_has_run() {
    let Ok(image) = tiny::image().map_err(test_env::skip) else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = sweep::ProcessCleanup(dir.path().to_owned());
    // `-S` starts QEMU with its CPUs stopped, so the firmware never runs.
    let program = dir.path().join("paused-qemu");
    std::fs::write(&program, "#!/bin/sh\nexec qemu-system-x86_64 -S \"$@\"\n").unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let settings = Settings {
        program: program.to_str().unwrap().to_owned(),
        confinement: Confinement::Off,
        ..Settings::default()
    };
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    };
    let backend = KvmBackend::with_settings(&dir.path().join("vms"), accelerator, settings).unwrap();
    let disks = [1, 2, 3, 4].map(|number| VolumeDisk {
        id: DiskId::try_from(format!("0199c2f2-7d3c-7a53-9b7e-{number:012}")).unwrap(),
        path: dir.path().join(format!("{number}.qcow2")),
        rbd: None,
        serial: None,
    });
    for disk in &disks {
        volume_file::create(&disk.path, MIB, None).await.unwrap();
    }

    // The first volume is attached at startup, and the other three are hot-plugged.
    let mut machine = backend
        .start(&spec("early", &image, disks[..1].to_vec()))
        .await
        .unwrap();
    for disk in &disks[1..] {
        machine.plug(disk).await.unwrap();
    }

    // The migration spec tells a target which PCIe root port each volume has. The first volume has `rp4`. The
    // others take the lowest free ports: `rp0` has the root disk, and `rp3` the random number generator.
    let migration_spec = serde_json::to_value(machine.migration_spec().await.unwrap()).unwrap();
    let mut ports: Vec<(DiskId, String)> = serde_json::from_value(migration_spec["disks"].clone()).unwrap();
    // Sorting by ID restores the order of `disks`.
    ports.sort();
    let ports: Vec<&str> = ports.iter().map(|(_, port)| port.as_str()).collect();
    assert_eq!(ports, ["rp4", "rp1", "rp2", "rp5"]);
    machine.end().await.unwrap();
}
