//! Runs the soak on a cluster that an earlier release created, and upgrades that cluster.
//!
//! A soak script consists of events, which affect a machine, and of lanes. Each lane runs steps on one VM in
//! a project of its own.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;

use super::model::Power;
use super::project::Project;
use super::runner::{AfterSteps, Runner};
use super::{Args, output_directory, script};
use crate::machines::Machines;
use crate::program;

/// The pause between two rounds of writes during an upgrade.
const WRITE_PAUSE: Duration = Duration::from_millis(500);

/// A soak that a test runs in parts, so that the test can run its own steps between them.
#[expect(missing_debug_implementations, reason = "it holds a whole cluster")]
pub struct Scenario<'a, 'b> {
    runner: &'a mut Runner<'b>,
}

/// Runs `body` on a one-machine cluster. Machines 1 to 3 use the binaries in `programs`, and machine 4 uses
/// this build.
///
/// # Errors
/// Fails if `body` or a step of its scripts fails.
pub fn run_from(
    programs: &Path,
    body: impl FnOnce(&mut Scenario<'_, '_>) -> Result<()> + Send,
) -> Result<()> {
    super::interrupt::listen()?;
    // The mode `replay -` is a placeholder that never runs. Shortening the script of a failure is disabled,
    // because the recorded script lacks the test's own steps.
    let mut args = Args::try_parse_from(["soak", "replay", "-", "--shorten=0"])?;
    args.from = Some(programs.to_owned());
    let output = output_directory()?;
    let failures = args.collect_failures(Some(&output), |runner| body(&mut Scenario { runner }))?;
    args.report(&failures, &output)
}

impl<'b> Scenario<'_, 'b> {
    /// Returns all four machines.
    #[must_use]
    pub fn machines(&self) -> &'b Machines {
        self.runner.cluster.machines
    }

    /// Runs a script. The lanes keep their VMs for the next script.
    ///
    /// # Errors
    /// Fails if an event fails. Failures of lanes are reported at the end of the run.
    pub fn run(&mut self, script: &str) -> Result<()> {
        self.runner
            .run_part(&script::parse(script)?, AfterSteps::KeepProject)?;
        ensure!(!super::interrupt::is_requested(), "interrupted");
        Ok(())
    }

    /// Empties the lanes' projects and checks for leaks. The test must have purged its own VMs and volumes.
    ///
    /// # Errors
    /// Fails if a resource has leaked.
    pub fn finish(&mut self) -> Result<()> {
        // At the end of a whole script, even an empty one, the runner empties the projects.
        self.runner.run(&[])?;
        self.runner.check_end()
    }
}

impl Runner<'_> {
    /// Upgrades the cluster to this build, while every running guest writes and reads its disks.
    pub(super) fn upgrade(&mut self, number: usize) -> Result<()> {
        // Machines are numbered from 1, and control-plane servers from 0.
        let server = self.cluster.server(number - 1)?;
        let command = server.hearth("cluster upgrade").arg(program("hearthd")?);
        let mut writers = Vec::from_iter(
            self.projects
                .values_mut()
                .filter(|project| project.model.vm.power == Power::Running),
        );
        thread::scope(|scope| {
            let upgrade = scope.spawn(|| command.timeout_s(1200).ok());
            let mut rounds = 0;
            let mut slowest = Duration::ZERO;
            while !upgrade.is_finished() {
                for project in &mut writers {
                    let started = Instant::now();
                    project
                        .write_and_read()
                        .with_context(|| format!("in project p{}", project.number))?;
                    slowest = slowest.max(started.elapsed());
                }
                rounds += 1;
                thread::sleep(WRITE_PAUSE);
            }
            println!(
                "  {} guests wrote {rounds} times each; the slowest took {slowest:.1?}",
                writers.len()
            );
            let outcome = upgrade.join().map_err(|_| anyhow!("the upgrade panicked"))?;
            outcome.map(drop)
        })
    }
}

impl Project<'_> {
    /// Writes to the guest's disks and verifies them. Avoids the API, because the servers restart during the
    /// upgrade.
    fn write_and_read(&mut self) -> Result<()> {
        let seed = self.next_sequence();
        self.write(seed)?;
        let vm = &self.model.vm;
        // If the VM's security group closes the guest's service port, it must stay closed during the upgrade.
        let port_has_answered = self.guest(vm)?.info().is_ok_and(|info| info.is_port_open);
        if !vm.is_port_open {
            ensure!(!port_has_answered, "a closed port has answered");
        }
        self.check_guest(vm)
    }
}
