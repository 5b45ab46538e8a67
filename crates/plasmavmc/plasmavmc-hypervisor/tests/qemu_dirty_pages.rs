//! Tests that a live migration loses no memory write.
//!
//! The emulator of some QEMU versions misses writes during a migration unless the backend pads the guest's
//! memory. The test must pass on those versions too.

use std::time::Duration;

use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{Hypervisor, ImageFormat, Machine, MigrationProgress};
use test_env::wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::qemu_migration::{Host, spec};
use crate::shell::GUEST_TIMEOUT;
use crate::sweep;

/// A boot sector. On every timer tick it increments a counter in each of 128 pages. It prints `+` if all
/// counters match the one in `bx`, and `!` otherwise. It never flushes its TLB, like an idle kernel that only
/// answers packets.
const COUNTER_BOOT_SECTOR: &[&[u8]] = &[
    &[0x31, 0xdb],             // xor bx, bx
    &[0xb0, 0x2b],             // round: mov al, '+'
    &[0xb9, 0x00, 0x10],       // mov cx, 0x1000
    &[0x8e, 0xd9],             // page: mov ds, cx
    &[0x85, 0xdb],             // test bx, bx
    &[0x75, 0x04],             // jnz check
    &[0x89, 0x1e, 0x00, 0x00], // mov [0], bx
    &[0x39, 0x1e, 0x00, 0x00], // check: cmp [0], bx
    &[0x74, 0x02],             // je ok
    &[0xb0, 0x21],             // mov al, '!'
    &[0xff, 0x06, 0x00, 0x00], // ok: inc word ptr [0]
    &[0xfe, 0xc5],             // inc ch
    &[0x80, 0xfd, 0x90],       // cmp ch, 0x90
    &[0x75, 0xe3],             // jne page
    &[0x43],                   // inc bx
    &[0xba, 0xf8, 0x03],       // mov dx, 0x3f8
    &[0xee],                   // out dx, al
    &[0xfb],                   // sti
    &[0xf4],                   // hlt
    &[0xeb, 0xd5],             // jmp round
];

/// The first part of the migration stream is throttled, so that QEMU sends the counter pages several times.
const THROTTLED_BYTES: usize = 2 << 20;

/// Returns the next check result that the guest prints, `+` or `!`.
async fn next_check_result(machine: &dyn Machine) -> char {
    let mut console = machine.console().await.unwrap();
    loop {
        let byte = timeout(GUEST_TIMEOUT, console.read_u8()).await.unwrap().unwrap();
        if b"+!".contains(&byte) {
            return byte.into();
        }
    }
}

#[tokio::test]
async fn no_write_is_lost_while_memory_is_copied() {
    if std::process::Command::new("qemu-system-x86_64")
        .arg("--version")
        .output()
        .is_err()
    {
        return test_env::skip("needs `qemu-system-x86_64`");
    }
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = sweep::ProcessCleanup(dir.path().to_owned());
    let epoch = 1;
    let mut spec = spec(dir.path(), epoch, &[]);
    let image = dir.path().join("counter.raw");
    spec.memory_mib = 64;
    spec.seed = None;
    spec.seed_url = None;

    // Boot the counter on the source host. A boot sector has 510 bytes of code and then a signature.
    let mut sector = COUNTER_BOOT_SECTOR.concat();
    sector.resize(510, 0);
    sector.extend([0x55, 0xaa]);
    std::fs::write(&image, sector).unwrap();
    let contents = Some((image.as_path(), ImageFormat::Raw));
    volume_file::create(&spec.disk.image, 16 << 20, contents)
        .await
        .unwrap();
    let [source_host, target_host] = ["a", "b"].map(|name| Host::new(dir.path(), name));
    let mut source = source_host.backend.start(&spec).await.unwrap();
    assert_eq!(next_check_result(&*source).await, '+');

    // Migrate it slowly.
    let migration_spec = source.migration_spec().await.unwrap();
    let (mut target, mut incoming) = target_host
        .backend
        .receive_migration(&spec, &migration_spec)
        .await
        .unwrap();
    let mut stream = source.start_migration().await.unwrap();
    let mut chunk = vec![0; 8 << 10];
    let mut copied = 0;
    loop {
        let length = stream.read(&mut chunk).await.unwrap();
        if length == 0 {
            break;
        }
        incoming.write_all(&chunk[..length]).await.unwrap();
        copied += length;
        if copied < THROTTLED_BYTES {
            sleep(Duration::from_millis(10)).await;
        }
    }
    drop(incoming);
    wait::until_async("the migration completes", GUEST_TIMEOUT, async || {
        matches!(
            target.migration_progress().await.unwrap(),
            MigrationProgress::Complete { .. }
        )
    })
    .await;

    // On the target, the guest finds every counter up to date.
    source.end().await.unwrap();
    target.resume().await.unwrap();
    // The first result may come from a round that began before the guest was paused.
    for _ in 0..2 {
        assert_eq!(
            next_check_result(&*target).await,
            '+',
            "the guest has stale pages"
        );
    }
    target.end().await.unwrap();
}
