//! `hearth vm disk`: lists a VM's disks, and changes their options.

use anyhow::Result;
use hearth_text::format::exact_size;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::disks::VmDisk;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::update::VmUpdate;
use serde::Serialize;

use super::name::parse_vm_name;
use super::wait::wait_for_operation;
use crate::cli::vm::disk::{VmDisk as Command, VmDiskUpdate};
use crate::cli::vm::hardware::format_setting;
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::{Row, bytes, note, or_dash};

#[derive(Serialize)]
struct NumberedDisk {
    /// Counts from 1, like the names of data disks.
    number: usize,
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    disk: VmDisk,
}

impl Row for NumberedDisk {
    const HEADER: &'static [&'static str] = &[
        "disk",
        "volume",
        "size",
        "bus",
        "boot index",
        "max iops",
        "max bandwidth",
    ];

    fn cells(&self) -> Vec<String> {
        let disk = &self.disk;
        vec![
            self.number.to_string(),
            or_dash(disk.volume.as_ref()),
            exact_size(disk.size_bytes),
            format_setting(&disk.bus),
            or_dash(disk.boot_index),
            or_dash(disk.max_iops),
            or_dash(
                disk.max_bytes_per_second
                    .map(|limit| format!("{}/s", bytes(limit))),
            ),
        ]
    }
}

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, command: Command) -> Result<()> {
    let vm = match command {
        Command::List { name } => client.get_vm_details(project, &parse_vm_name(&name)?).await?,
        Command::Update(args) => update(client, project, args).await?,
    };
    check_lists_disks(&vm)?;
    let disks = (1..)
        .zip(vm.disks)
        .map(|(number, disk)| NumberedDisk { number, disk });
    env.out.list(&Vec::from_iter(disks))
}

fn check_lists_disks(vm: &VmDetails) -> Result<()> {
    if vm.disks.is_empty() {
        let message = "the server's release does not list a VM's disks";
        return Err(fail(
            ErrorKind::FailedPrecondition,
            message,
            "upgrade the cluster",
        ));
    }
    Ok(())
}

async fn update(client: &PlasmaClient, project: &Name, args: VmDiskUpdate) -> Result<VmDetails> {
    let name = parse_vm_name(&args.name)?;
    let (vm, etag) = client.get_vm_with_etag(project, &name).await?;
    check_lists_disks(&vm)?;
    let mut disks = Vec::from_iter(vm.disks.iter().map(VmDisk::options));
    let options = &mut disks[position_of(&vm, &args.disk)?];
    options.bus = args.bus;
    if let Some(index) = args.boot_index {
        options.boot_index = (index > 0).then_some(index);
    }
    if let Some(iops) = args.max_iops {
        options.max_iops = (iops > 0).then_some(iops);
    }
    if let Some(bytes) = args.max_bandwidth {
        options.max_bytes_per_second = (bytes > 0).then_some(bytes);
    }
    let mut update = VmUpdate::default();
    update.disks = Some(disks);
    // The ETag ensures that no disk has changed its position meanwhile.
    let mut vm = client.update_vm(project, &name, &update, Some(&etag)).await?;
    if args.wait.wait {
        vm = wait_for_operation(client, vm, &args.wait).await?;
    }
    if args.bus.is_some() || args.boot_index.is_some() {
        note("a bus or a boot index takes effect at the VM's next start");
    }
    Ok(vm)
}

fn position_of(vm: &VmDetails, number_or_volume: &str) -> Result<usize> {
    let found = vm.disks.iter().enumerate().position(|(position, disk)| {
        (position + 1).to_string() == number_or_volume || disk.volume.as_deref() == Some(number_or_volume)
    });
    found.ok_or_else(|| {
        let message = format!("VM `{}` has no disk `{number_or_volume}`", vm.name);
        let hint = format!("see `hearth vm disk list {}`", vm.name);
        fail(ErrorKind::NotFound, message, hint)
    })
}
