//! `cargo xtask bench vm`: compares a Hearth VM with the same guest under a plain QEMU command.
//!
//! It uses the cluster that is running on this host (`hearth up`), and needs root for the plain guest's tap
//! device.

mod backup;
mod bare;
mod start;
mod throughput;

use std::path::Path;

use anyhow::{Result, ensure};
use hearth_tests::Cmd;
use serde_json::Value;

/// The name of the VM and the volume that the benchmark creates.
const NAME: &str = "bench-of-xtask";

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Part {
    Start,
    Throughput,
    Backup,
}

pub(super) fn run(args: &super::BenchArgs) -> Result<()> {
    let rounds = args.rounds();
    ensure!(rounds > 0, "at least one round");
    let hearth = Hearth(&args.hearth);
    let image = hearth_tests::tiny_image()?;
    let kvm = hearth.create_vm()?.view["accelerator"] == "kvm";
    println!(
        "{rounds} rounds under {}, load average {:.2}",
        if kvm { "KVM" } else { "TCG" },
        super::load_average()
    );
    let bare = bare::BareQemu::new(&image, kvm)?;
    args.parts.iter().try_for_each(|part| match part {
        Part::Start => start::run(hearth, &bare, rounds),
        Part::Throughput => throughput::run(hearth, &bare, rounds, &args.gib),
        Part::Backup => backup::run(hearth, &args.dir, rounds, &args.gib),
    })
}

/// Path of the `hearth` CLI.
#[derive(Clone, Copy)]
struct Hearth<'a>(&'a Path);

/// A running VM, deleted on drop.
struct Vm<'a> {
    hearth: Hearth<'a>,
    /// The JSON output of `vm create`.
    view: Value,
}

impl<'a> Hearth<'a> {
    fn command(self, args: &str) -> Cmd {
        Cmd::new(self.0).words(args).timeout_s(600)
    }

    fn json(self, args: &str) -> Result<Value> {
        self.command("-o json").words(args).ok()?.json()
    }

    fn create_vm(self) -> Result<Vm<'a>> {
        let view = self.json(&format!(
            "vm create {NAME} --image tiny --cpus 1 --memory 256MiB --wait"
        ))?;
        Ok(Vm { hearth: self, view })
    }
}

impl Drop for Vm<'_> {
    fn drop(&mut self) {
        if let Err(error) = self
            .hearth
            .command(&format!("vm delete {NAME} --purge --wait"))
            .ok()
        {
            eprintln!("warning: {error:#}");
        }
    }
}

/// Runs a `hearth` command on drop.
struct CleanupGuard<'a>(Hearth<'a>, String);

impl<'a> CleanupGuard<'a> {
    fn volume(hearth: Hearth<'a>) -> Self {
        Self(hearth, format!("volume delete {NAME} --purge --wait"))
    }
}

impl Drop for CleanupGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.0.command(&self.1).ok() {
            eprintln!("warning: {error:#}");
        }
    }
}

/// Returns the given percentile of the values, or NaN if there are none.
fn percentile(values: &[f64], percent: usize) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let index = (sorted.len() * percent / 100).min(sorted.len().saturating_sub(1));
    sorted.get(index).copied().unwrap_or(f64::NAN)
}
