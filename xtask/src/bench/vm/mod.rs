//! `cargo xtask bench vm`: compares a Hearth VM with the same guest under a plain QEMU command.
//!
//! It uses the cluster that is running on this host (`hearth up`), and needs root for the plain guest's tap
//! device.

mod backup;
mod bare;
mod cli;
mod containers;
mod import;
mod migration;
mod process;
mod scrub;
mod start;
mod throughput;

use anyhow::{Result, ensure};

use self::cli::Hearth;
use crate::bench::args::{BenchArgs, VmPart};
use crate::bench::procfs::load_average;

pub(super) fn run(args: &BenchArgs) -> Result<()> {
    let rounds = args.rounds();
    ensure!(rounds > 0, "at least one round");
    let hearth = Hearth(&args.hearth);
    let image = hearth_tests::tiny_image()?;
    // A short-lived VM shows which accelerator Hearth uses, so that the plain guest can use the same one.
    let kvm = hearth.create_vm()?.view["accelerator"] == "kvm";
    println!(
        "{rounds} rounds under {}, load average {:.2}",
        if kvm { "KVM" } else { "TCG" },
        load_average()
    );
    let bare = bare::BareQemu::new(&image, kvm)?;
    args.parts.iter().try_for_each(|part| match part {
        VmPart::Start => start::run(hearth, &bare, rounds),
        VmPart::Throughput => throughput::run(hearth, &bare, rounds, &args.gib),
        VmPart::Import => import::run(hearth, &args.dir, rounds, &args.gib),
        VmPart::Containers => containers::run(hearth, &args.dir, rounds),
        VmPart::Scrub => scrub::run(hearth, rounds),
        VmPart::Migration => migration::run(hearth, rounds),
        VmPart::Backup => backup::run(hearth, &args.dir, rounds, &args.gib),
    })
}
