//! Boot tests: restores a backup into a temporary VM without network access, and checks that the guest boots.
//!
//! On a node with routed networking, the VM is the only member of a security group without rules. A node with
//! user-mode networking is used only if it blocks outgoing connections from all guests.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use hearth_backup::{Manifest, Repository};
use hearth_service::error::ApiError;
use hearth_types::{Labels, Name, VmId};
use plasmavmc_client::backups::BackupJob;
use plasmavmc_client::guest::{BootState, GuestAgentState};
use plasmavmc_client::types::RestartPolicy;
use plasmavmc_core::{Desired, NetworkMode, Phase, StorageClass};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::jobs::backup::Purpose;
use plasmavmc_store::records::{SecurityGroupRecord, vm_rewrite};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_store::{Stored, WriteSet};
use plasmavmc_vms::error::{contended, precondition};
use uuid::Uuid;

use super::job::{commit_for_job, start};
use super::{RestorePlan, RestoreRequest};
use crate::jobs::context::Job;
use crate::metadata::Verification;
use crate::name::parse_name;

/// The feature of nodes whose agent can run a guest without network access.
const ISOLATION_FEATURE: &str = "isolated_guests";
const NAME_PREFIX: &str = "boot-test-";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait after the guest's first packets, for the guest agent to respond or for the firmware to
/// report a failed boot.
const AGENT_GRACE_PERIOD: Duration = Duration::from_secs(20);

pub(super) fn is_test_name(vm: &Name) -> bool {
    vm.as_str().starts_with(NAME_PREFIX)
}

/// Returns a name for a test's VM or security group, ending in the random bits of `id`.
fn test_name(id: Uuid) -> Result<Name, ApiError> {
    parse_name(&format!("{NAME_PREFIX}{:08x}", id.as_u128() & 0xffff_ffff))
}

impl RestoreRequest<'_> {
    /// Creates the temporary VM and queues the job that restores and boots it.
    pub(crate) async fn boot_test(&self, timeout_s: u32) -> Result<BackupJob, ApiError> {
        let name = test_name(Uuid::now_v7())?;
        let storage_class = Some(StorageClass::Local);
        let mut config = self.empty_vm_config(&name, storage_class)?;

        // The copy must not be mistaken for the original, so it has no labels and belongs to no network or
        // group.
        config.labels = Labels::default();
        config.network = None;
        config.groups = Vec::new();
        config.security_groups = Vec::new();
        config.nics.clear();
        config.ha = false;
        config.restart = Some(RestartPolicy::Never);

        // The VM is new and can go to any node and pool. A boot test reports no planning warnings.
        let attached_volumes = &[];
        let requested_pool = None;
        let fixed_node = None;
        let mut ignored_warnings = Vec::new();
        let mut volumes = self
            .plan_volumes(&name, attached_volumes, storage_class, &mut ignored_warnings)
            .await?;
        self.choose_pools(
            requested_pool,
            fixed_node,
            Some(&mut config),
            &mut volumes,
            &mut ignored_warnings,
        )
        .await?;

        // The guest keeps its disk serials, which it needs to boot. It gets a new MAC address, and cloud-init
        // configures a new MAC address only for a new instance id. So the guest gets a new UUID too.
        let mut identity = self.saved_identity(&volumes);
        identity.uuid = VmId::from_uuid(Uuid::now_v7());
        identity.nics = Vec::new();
        let plan = RestorePlan {
            purpose: Purpose::BootTest { timeout_s },
            start: true,
            skip_damaged: false,
            identity: Some(identity),
            volumes,
            warnings: Vec::new(),
            reported_losses: Vec::new(),
        };
        self.create(&config, &plan, Some(ISOLATION_FEATURE)).await
    }
}

/// Boots the imported VM, and records the result in the backup.
pub(super) async fn run(
    job: &Job,
    repository: &Repository,
    backup: &Manifest,
    timeout_s: u32,
) -> Result<String, ApiError> {
    isolate(job).await?;
    let view = job.vm().await?;
    if view.record.value.desired != Desired::Running {
        let mut vm = view.record.value.clone();
        let change = start(job, &mut vm)?.and(vm_rewrite(&view.record, &vm)?);
        commit_for_job(job, change).await?;
    }

    job.step("booting", None).await?;
    job.store().fail_points().reach("verify.booting").await;
    let outcome = wait_for_boot(job, timeout_s).await?;
    let detail = match &outcome {
        BootOutcome::Booted(evidence) => format!("all data is intact, and the guest came up: {evidence}"),
        BootOutcome::Failed(reason) => format!("all data is intact, but the guest did not come up: {reason}"),
    };

    // The import has read and checked every chunk.
    let result = Verification {
        intact: true,
        booted: Some(matches!(outcome, BootOutcome::Booted(_))),
        detail,
        at_ms: now_ms(),
    };
    result.record(repository, backup).await?;
    match outcome {
        BootOutcome::Booted(_) => Ok(result.detail),
        BootOutcome::Failed(_) => Err(precondition(result.detail)
            .hint("to look at its console, restore it with `hearth vm restore --name`")),
    }
}

/// Moves the VM into a new security group without rules, unless it uses user-mode networking.
async fn isolate(job: &Job) -> Result<(), ApiError> {
    let store = job.store();
    let view = job.vm().await?;
    let name = test_name(job.record.id)?;
    let before = &view.record.value;
    let groups = BTreeSet::from([name.clone()]);
    if before.placement.network_mode == NetworkMode::User || before.security_groups == groups {
        return Ok(());
    }
    let group = SecurityGroupRecord {
        version: VERSION,
        name,
        rules: BTreeSet::new(),
        created_at_ms: now_ms(),
        labels: Labels::default(),
    };
    let job_guards = WriteSet {
        guards: job.guards().await?,
        writes: Vec::new(),
    };

    // Revision 0 means that the group must not exist yet. So this writes nothing if an earlier attempt has
    // already created the group.
    let new_group = Stored {
        value: group,
        revision: 0,
    };
    store
        .write_security_group(before.project_id, &new_group, job_guards.clone())
        .await?;

    // Change only the VM's groups, and keep its desired power state.
    let mut after = DesiredState::current(before).apply_to(before);
    after.security_groups = groups;
    let committed = store
        .set_vm_security_groups(&view.record, &after, job_guards)
        .await?;
    if committed { Ok(()) } else { Err(contended()) }
}

/// Deletes the test's security group, unless another VM now uses it. Returns whether nothing is left to clean
/// up.
pub(super) async fn remove_security_group(job: &Job) -> Result<bool, ApiError> {
    let store = job.store();
    let project = job.record.project_id;
    let name = test_name(job.record.id)?;
    let Some(group) = store.security_group(project, &name).await? else {
        return Ok(true);
    };

    // Every new VM changes the revision of the project's quota. The deletion is guarded by that revision, so
    // it fails if a VM was created after this check.
    let (quota_revision, vms) = store.vms_of(project).await?;
    if vms.iter().any(|vm| vm.security_groups.contains(&name)) {
        return Ok(true);
    }
    Ok(store
        .delete_security_group(project, &group, quota_revision, WriteSet::default())
        .await?)
}

enum BootOutcome {
    /// Holds the evidence that the guest booted.
    Booted(&'static str),
    /// Holds the reason why the guest did not boot.
    Failed(String),
}

/// Waits for the guest to boot. An error means that the outcome is unknown.
async fn wait_for_boot(job: &Job, timeout_s: u32) -> Result<BootOutcome, ApiError> {
    let deadline = Instant::now() + Duration::from_secs(timeout_s.into());
    let mut first_packet_at: Option<Instant> = None;
    loop {
        let view = job.vm().await?;
        let vm = &view.record.value;
        if let Some(observed) = view.observed.as_ref().map(|observed| &observed.value)
// An older report is from before the VM was started.
&& observed.generation >= vm.generation
&& matches!(observed.phase, Phase::Stopped | Phase::Failed)
        {
            return Ok(BootOutcome::Failed(format!(
                "the VM stopped ({})",
                observed.reason
            )));
        }

        // The arms go from the strongest evidence to the weakest.
        let timed_out = Instant::now() >= deadline;
        match job.app.hub().guest_info(vm).await {
            Ok(guest) if guest.agent == GuestAgentState::Connected => {
                return Ok(BootOutcome::Booted("its guest agent answered"));
            }
            Ok(guest) if guest.boot == BootState::Failed => {
                return Ok(BootOutcome::Failed(
                    guest
                        .boot_failure
                        .unwrap_or_else(|| "it found nothing to boot".to_owned()),
                ));
            }

            // Network traffic shows a boot only once the firmware has handed over, because firmware sends
            // packets too when it tries to boot from the network.
            Ok(guest) if guest.network_active && guest.boot != BootState::Firmware => {
                let active_for = first_packet_at.get_or_insert_with(Instant::now).elapsed();
                if active_for >= AGENT_GRACE_PERIOD || timed_out {
                    return Ok(BootOutcome::Booted(
                        "it used its network interface; no guest agent answered",
                    ));
                }
            }
            Ok(_) if timed_out => {
                return Ok(BootOutcome::Failed(format!(
                    "no guest agent answered and no packet was sent within {timeout_s} s"
                )));
            }

            // The guest could not be observed. That says nothing about the backup, so no result is recorded.
            Err(error) if timed_out => {
                return Err(precondition(format!(
                    "cannot observe the guest: {}",
                    error.message
                )));
            }
            // There is no evidence yet, so keep waiting.
            Ok(_) | Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
