//! Carries out an installation plan from Kindling, the provisioning server. The installer reports the start
//! and the end of each step. A step does not run until Kindling has acknowledged its start.

use std::fs;
use std::future::Future;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_service::pki::write_private;
use kindling_client::KindlingClient;
use kindling_client::metal::layout::Layout;
use kindling_client::metal::{InstallPlan, InstallerCredentials, Outcome, Report, Step};

use crate::host::Host;
use crate::retry::with_retries;
use crate::storage::{Storage, find_by_serial};
use crate::system::{self, System};
use crate::{disk, fetch};

/// The lease that the image's DHCP client obtained. Its address becomes the node's address, unless the layout
/// sets a static one.
const DHCP_LEASE_FILE: &str = "/run/network";
/// The log text of a step that has nothing to report.
const NO_LOG: String = String::new();

/// Installs or erases this machine, and reports the progress to Kindling.
pub(crate) struct Installer<'a> {
    pub(crate) host: &'a Host,
    pub(crate) kindling: &'a KindlingClient,
    /// `ADDRESS:PORT` of the Kindling server through which the installed system will join.
    pub(crate) kindling_address: &'a str,
    /// The MAC address and secret with which this machine authenticates to Kindling.
    pub(crate) credentials: InstallerCredentials,
    /// In-memory directory for the downloaded files.
    pub(crate) download_dir: &'a Path,
}

impl Installer<'_> {
    /// Runs all installation steps, from verifying the manifest to making the disks bootable.
    pub(crate) async fn install(&self, plan: &InstallPlan, layout: &Layout) -> Result<()> {
        let download = fetch::download_all(self.kindling, plan, self.download_dir);
        self.run_step(Step::Verify, download).await?;
        let storage = self
            .run_step_with_value(Step::Disk, async {
                layout.validate()?;
                system::unmount_all()?;
                let storage = Storage::select(self.host, &plan.disk, layout, plan.wipe)?;
                let log = storage.describe();
                Ok((storage, log))
            })
            .await?;
        let system = System {
            node: &plan.node,
            machine: &self.credentials.machine,
            layout,
            storage: &storage,
            files: self.download_dir,
            image: system::image_id(self.download_dir)?,
        };

        // From here on, the disks are overwritten.
        self.run_step(Step::Partition, async {
            storage.partition(Some(&self.credentials.secret))
        })
        .await?;
        self.run_step(Step::Format, async { storage.format() }).await?;
        self.run_step(Step::Copy, async { system.unpack() }).await?;
        self.run_step(Step::Configure, async {
            self.configure(&system, plan).await?;
            Ok(NO_LOG)
        })
        .await?;
        self.run_step(Step::Boot, async {
            system.make_bootable(&plan.kernel_args, self.host.is_uefi())
        })
        .await?;
        self.run_step(Step::Finish, async {
            system::unmount_all()?;
            Ok(NO_LOG)
        })
        .await?;

        // Remove the secret only after Kindling has recorded the last step. If power fails before that, the
        // machine needs the secret to authenticate again.
        storage.remove_secret()
    }

    /// Writes what the new node needs to join the cluster: its settings, the manifest key and a join token.
    async fn configure(&self, system: &System<'_>, plan: &InstallPlan) -> Result<()> {
        let lease = fs::read_to_string(DHCP_LEASE_FILE)
            .with_context(|| format!("cannot read `{DHCP_LEASE_FILE}`"))?;
        let cluster_variables = format!("KINDLING={}\n", self.kindling_address);
        let config_dir = system.configure(&lease, &cluster_variables)?;
        fs::write(config_dir.join(kindling_client::os::KEY_FILE), &plan.key)?;

        // The join token is written last, to a file that only root can read.
        let join_token = with_retries(async || self.kindling.claim_token(&self.credentials).await).await?;
        write_private(&config_dir.join("token"), join_token.token.as_bytes())?;
        Ok(())
    }

    /// Zeroes the disks that an earlier installation has written to. If one disk fails, the others are still
    /// erased.
    pub(crate) async fn erase(&self, serials: &[String]) -> Result<()> {
        self.run_step(Step::Erase, async {
            system::unmount_all()?;
            let mut log = vec![];
            let mut failed = false;
            for serial in serials {
                let result = find_by_serial(self.host.disks(), serial).and_then(|local_disk| {
                    disk::zero(&local_disk.device).context("cannot zero the disk")?;
                    Ok(format!("zeroed all {} bytes", local_disk.disk.size_bytes))
                });
                failed |= result.is_err();
                log.push(match result {
                    Ok(summary) => format!("{serial}: {summary}"),
                    Err(error) => format!("{serial}: {error:#}"),
                });
            }
            ensure!(!failed, "{}", log.join("\n"));
            Ok(log.join("\n"))
        })
        .await
    }

    /// Reports the start of a step, runs it, and reports its outcome. `work` returns the step's log text.
    async fn run_step(&self, step: Step, work: impl Future<Output = Result<String>>) -> Result<()> {
        let work = async {
            let log = work.await?;
            Ok(((), log))
        };
        self.run_step_with_value(step, work).await
    }

    /// Like [`Self::run_step`], for `work` that returns a value and the log text.
    async fn run_step_with_value<T>(
        &self,
        step: Step,
        work: impl Future<Output = Result<(T, String)>>,
    ) -> Result<T> {
        self.report(step, Outcome::Begun, NO_LOG).await?;
        match work.await {
            Ok((value, log)) => {
                self.report(step, Outcome::Done, log).await?;
                Ok(value)
            }
            Err(error) => {
                self.report(step, Outcome::Failed, format!("{error:#}")).await?;
                Err(error).with_context(|| format!("the step `{step}` failed"))
            }
        }
    }

    async fn report(&self, step: Step, outcome: Outcome, log: String) -> Result<()> {
        println!("hearth: {step} {outcome}");
        let report = Report {
            claim: self.credentials.clone(),
            step,
            outcome,
            log,
        };
        Ok(with_retries(async || self.kindling.report(&report).await).await?)
    }
}
