//! Migrations preserve disk contents, and merges and backups stay within their space and memory limits. No
//! guest OS boots.
//!
//! A snapshot freezes a disk's current qcow2 file as a layer, and deleting the snapshot merges that layer.
//! The reserve is the space (256 MiB) that a node keeps free on its file system.
//!
//! Covers: plasmavmc-agent::copy, plasmavmc-agent::transfer, plasmavmc-agent::blocked_merges,
//! plasmavmc-hypervisor::layers, plasmavmc-hypervisor::space, plasmavmc-vms::migrate, plasmavmc-vms::snapshot,
//! plasmavmc-store::migration, plasmavmc-store::snapshot, plasmavmc-backups, hearth-disk

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, backup_target, wait};

/// Runs `hearth` commands in order, in the sandbox's directory. Each must succeed.
fn run(platform: &Platform, commands: &[&str]) -> Result<()> {
    for command in commands {
        platform.hearth(command).dir(platform.sandbox().path()).ok()?;
    }
    Ok(())
}

/// Runs a `hearth` command and returns the `id` field of its JSON output.
fn resource_id(platform: &Platform, command: &str) -> Result<String> {
    Ok(platform.json(command)?["id"]
        .as_str()
        .context("no id")?
        .to_owned())
}

/// Returns the path of the volume's current qcow2 file, on whichever node it is.
fn volume_file(platform: &Platform, name: &str) -> Result<PathBuf> {
    let volume_id = resource_id(platform, &format!("volume show {name}"))?;
    let pattern = format!("*/{volume_id}/disk.qcow2");
    let output = Cmd::new("find")
        .arg(platform.data())
        .arg("-path")
        .arg(pattern)
        .ok()?;
    Ok(output.stdout.trim().into())
}

/// Runs `qemu-io` commands on `file`. `write -P N OFFSET LENGTH` fills a range with the byte N.
fn qemu_io(file: &Path, options: &str, commands: &[impl AsRef<str>]) -> Result<()> {
    let mut qemu_io = Cmd::new("qemu-io").words(options);
    for command in commands {
        let command: &str = command.as_ref();
        qemu_io = qemu_io.arg("-c").arg(command);
    }
    qemu_io.arg(file).ok().map(drop)
}

/// A range of a disk that is filled with one byte.
struct Fill {
    byte: u8,
    start_mib: u64,
    length_mib: u64,
}

fn write_fill(file: &Path, fill: &Fill) -> Result<()> {
    let command = format!("write -P {} {}M {}M", fill.byte, fill.start_mib, fill.length_mib);
    qemu_io(file, "", &[command])
}

/// Fails unless each range of `file` holds only its byte.
fn expect_fills(file: &Path, fills: &[Fill]) -> Result<()> {
    let reads: Vec<String> = fills
        .iter()
        .map(|fill| format!("read -P {} {}M {}M", fill.byte, fill.start_mib, fill.length_mib))
        .collect();
    qemu_io(file, "--read-only", &reads)
}

/// Returns the resident anonymous memory of a process.
fn anonymous_memory_mib(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let mut words = status.split_whitespace().skip_while(|word| *word != "RssAnon:");
    let kib: u64 = words.nth(1).context("no RssAnon")?.parse()?;
    Ok(kib / 1024)
}

/// Counts the frozen layers beside a volume's current `file`.
fn count_layers(file: &Path) -> Result<usize> {
    let entries = fs::read_dir(file.parent().context("no directory")?)?.flatten();
    Ok(entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("layer-"))
        .count())
}

#[test]
fn migrations_and_backups_keep_disks_and_guests_intact() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        platform.up("--no-first-vm --nodes 2")?;
        backup_target::directory(platform, "local")?;
        a_restored_disk_keeps_its_zeros_in_a_live_migration(platform).context("a restored disk")?;
        a_paused_guest_survives_migrations_and_changes_of_its_disks(platform).context("a paused guest")?;
        a_backup_of_many_layers_stays_within_the_caches(platform).context("many layers")
    })
}

/// Restores the backup of a blank VM over the VM `z`, whose disk is based on an image that is not blank. If a
/// migration skipped the zeros, the image's bytes would show through.
fn a_restored_disk_keeps_its_zeros_in_a_live_migration(platform: &Platform) -> Result<()> {
    let dir = platform.sandbox().path();
    fs::write(dir.join("image.raw"), vec![b'i'; 4 << 20])?;
    run(
        platform,
        &[
            "image import image.raw --name filled --format raw",
            "vm create blank --disk 4MiB --memory 64MiB --wait-for running",
            "vm create z --image filled --memory 64MiB --wait-for running",
            "vm stop z --force --wait",
        ],
    )?;
    let backup = resource_id(platform, "backup create blank --wait")?;
    run(
        platform,
        &[
            "vm stop blank --force --wait",
            &format!("vm restore {backup} --name z --overwrite --wait"),
            "vm start z --wait-for running",
        ],
    )?;

    // Migrate the disk without a snapshot, with a snapshot, and after the snapshot is deleted.
    let no_change = "vm show z";
    let changes = [
        no_change,
        "vm snapshot create z s --wait",
        "vm snapshot delete z s --wait",
    ];
    for (round, change) in changes.into_iter().enumerate() {
        run(platform, &[change, "vm migrate z --wait"])?;
        // `vm backup` copies the disk and prints the copy's path. The copy must hold only zeros.
        let output = platform
            .hearth(&format!("vm backup z copy-{round}"))
            .dir(dir)
            .ok()?;
        let copy = dir.join(output.stdout.trim());
        let zeros = Fill {
            byte: 0,
            start_mib: 0,
            length_mib: 4,
        };
        expect_fills(&copy, &[zeros]).context(change)?;
    }
    run(
        platform,
        &["vm delete z --purge --wait", "vm delete blank --purge --wait"],
    )
}

/// Migrates a paused VM before each of several changes to its disks, once on shared and once on local
/// storage. No change may resume or restart the guest.
fn a_paused_guest_survives_migrations_and_changes_of_its_disks(platform: &Platform) -> Result<()> {
    for (vm, class) in [("shared", "--volume-class shared"), ("local", "")] {
        run(
            platform,
            &[
                &format!(
                    "vm create {vm} --image tiny --disk 512MiB --memory 128MiB {class} --wait-for running"
                ),
                &format!("vm pause {vm} --wait"),
            ],
        )?;
        let vm_id = resource_id(platform, &format!("vm show {vm}"))?;
        let no_change = format!("vm show {vm}");
        for change in [
            no_change,
            format!("vm update {vm} --disk 1GiB --wait"),
            format!("vm snapshot create {vm} s --wait"),
            format!("vm snapshot delete {vm} s --wait"),
            format!("backup create {vm} --wait"),
        ] {
            run(platform, &[&format!("vm migrate {vm} --wait")])?;
            // `guest_pid` fails while both the source's and the destination's QEMU exist.
            let pid = wait::until("the source's exit", 60, || Ok(platform.guest_pid(&vm_id).ok()))?;
            run(platform, &[&change])?;
            platform.wait_until_settled(vm, "running", 60)?;
            ensure!(platform.vm(vm)?["paused"] == true, "`{change}` resumed the guest");
            ensure!(
                platform.guest_pid(&vm_id)? == pid,
                "`{change}` restarted the guest"
            );
        }
        run(
            platform,
            &[
                &format!("vm resume {vm} --wait"),
                &format!("vm stop {vm} --force --wait"),
            ],
        )?;
    }
    Ok(())
}

#[test]
fn merges_use_minimal_space_and_respect_the_reserve() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        // The node keeps its volumes on a file system of 600 MiB. The test writes to the volume `data` with
        // `qemu-io` while its VM `m` is stopped.
        platform.hearth("cluster init --nodes 1").ok()?;
        let volumes = platform.data().join("agent-node01/volumes");
        platform.sandbox().mount_tmpfs(&volumes, 600 << 20)?;
        platform.up("--no-first-vm --nodes 1")?;
        let stop = "vm stop m --force --wait";
        let start = "vm start m --wait-for running";
        let snapshot = "vm snapshot create m s --wait";
        let delete_snapshot = "vm snapshot delete m s --wait";
        run(
            platform,
            &[
                "volume create data --size 1GiB --wait",
                "vm create m --image tiny --memory 128MiB --wait-for running",
                "volume attach data m --wait",
                stop,
            ],
        )?;
        let file = volume_file(platform, "data")?;

        // A second copy of these 320 MiB would not fit, so the merge must not copy the frozen layer.
        let original = Fill {
            byte: 1,
            start_mib: 0,
            length_mib: 320,
        };
        write_fill(&file, &original)?;
        run(platform, &[start, snapshot, delete_snapshot, stop])?;
        ensure!(count_layers(&file)? == 0, "the empty layer was not merged");

        // Another 100 MiB in a new layer take the free space below the reserve. The merge is still allowed,
        // because it only overwrites existing data and then frees space.
        run(platform, &[snapshot])?;
        let overwritten = Fill {
            byte: 2,
            start_mib: 0,
            length_mib: 100,
        };
        write_fill(&file, &overwritten)?;
        run(platform, &[start, delete_snapshot, stop])?;
        ensure!(count_layers(&file)? == 0, "the overwritten data was not merged");

        // These 100 MiB go to a new range, so the merge needs space. It would fit only by using the reserve,
        // and must be postponed.
        run(platform, &[snapshot])?;
        let appended = Fill {
            byte: 3,
            start_mib: 320,
            length_mib: 100,
        };
        write_fill(&file, &appended)?;
        run(platform, &[start, delete_snapshot])?;
        ensure!(count_layers(&file)? == 1, "the merge took from the reserve");
        let is_reported = || -> Result<bool> {
            let status = platform.hearth("-o json status").run()?;
            Ok(status.expect_text(&["merge-blocked", "not enough space"]).is_ok())
        };
        wait::until_true("the blocked merge is reported", 60, is_reported)?;

        // Copying the volume fails for lack of space too.
        platform
            .hearth("volume create copy --from data --wait")
            .expect_failure()?
            .expect_text(&["not enough space"])?;
        run(platform, &["volume delete copy --wait"])?;

        // With more space, the postponed merge completes and keeps the data of all three writes.
        Cmd::new("mount").words("-o remount,size=2G").arg(&volumes).ok()?;
        run(platform, &[stop])?;
        wait::until_true("the merge", 90, || {
            Ok(count_layers(&file)? == 0 && !is_reported()?)
        })?;
        let rest_of_original = Fill {
            byte: original.byte,
            start_mib: 100,
            length_mib: 220,
        };
        expect_fills(&file, &[overwritten, rest_of_original, appended])
    })
}

/// Backs up a large sparse volume with four layers, each of which has 32 MiB of qcow2 L2 tables. QEMU's
/// memory may grow only by the caches that its memory limit allows for, which hold half of those tables.
fn a_backup_of_many_layers_stays_within_the_caches(platform: &Platform) -> Result<()> {
    /// The range of the disk that one L2 table maps.
    const BYTES_PER_TABLE: u64 = 512 << 20;
    const CLUSTER_BYTES: u64 = 64 << 10;
    /// The number of L2 tables of the 256 GiB volume. Each table takes one cluster.
    const TABLES: u64 = 512;
    const LAYERS: u64 = 4;
    const CACHE_MIB_PER_LAYER: u64 = 16;
    const BUFFERS_MIB: u64 = 16;
    run(
        platform,
        &[
            "volume create huge --size 256GiB --class shared --wait",
            "vm create m --disk 16MiB --memory 64MiB --wait-for running",
            "volume attach huge m --wait",
            "vm stop m --force --wait",
        ],
    )?;
    let file = volume_file(platform, "huge")?;
    for layer in 1..=LAYERS {
        // Mark one cluster in each L2 table as zero (`-z`). That allocates all tables, but no data.
        let writes: Vec<_> = (0..TABLES)
            .map(|table| {
                let offset = table * BYTES_PER_TABLE + layer * CLUSTER_BYTES;
                format!("write -q -z {offset} 64k")
            })
            .collect();
        qemu_io(&file, "-t unsafe", &writes)?;
        if layer == LAYERS {
            // The last layer is frozen while QEMU has it open.
            run(platform, &["vm start m --wait-for running"])?;
        }
        run(platform, &[&format!("vm snapshot create m s{layer} --wait")])?;
    }

    let pid = platform.guest_pid(&resource_id(platform, "vm show m")?)?;
    run(platform, &["vm pause m --wait"])?;
    let before = anonymous_memory_mib(pid)?;
    run(platform, &["backup create m --wait"])?;
    let after = anonymous_memory_mib(pid)?;
    println!("QEMU grew from {before} to {after} MiB");
    let limit = before + LAYERS * CACHE_MIB_PER_LAYER + BUFFERS_MIB;
    ensure!(after < limit, "QEMU grew beyond the caches of its layers");
    Ok(())
}
