//! Tests of snapshots, rollbacks and clones against the real router and store, with a simulated agent.

use hearth_types::{ErrorKind, Name};
use plasmavmc_client::agent::{
    Assignment, SnapshotGoal, SnapshotReport, SnapshotSeen, SnapshotSpec, SnapshotStatus,
};
use plasmavmc_client::snapshots::{VmClone, VmSnapshot, VmSnapshotCreate, VmSnapshotState};
use plasmavmc_client::types::{Operation, OperationState, QuotaLimits, VmCreate, VolumeState};
use plasmavmc_client::update::VmUpdate;
use plasmavmc_client::{ClientError, PlasmaClient};

use crate::agent::{NodeProfile, SimAgent, WITH_VOLUMES};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};
use crate::volumes;

const WITH_SNAPSHOTS: NodeProfile = NodeProfile {
    features: &["volumes", "boot_volumes", "vm_update", "snapshots"],
    ..WITH_VOLUMES
};

/// Builds the simulated agent's snapshot report. Names select the outcome: the snapshot `fails` fails, `lost`
/// is lost after it was taken, and a snapshot or clone named `slow` never finishes.
pub(crate) fn snapshot_report(assignment: &Assignment) -> Option<SnapshotReport> {
    let plan = assignment.snapshots.as_ref()?;
    let status_of = |spec: &SnapshotSpec| {
        // The goal is `Keep` once the server has recorded the snapshot as taken.
        let (status, error) = match (spec.goal(), spec.name.as_str()) {
            (SnapshotGoal::Delete, _) => (SnapshotStatus::Deleted, ""),
            (_, "slow") => (SnapshotStatus::Pending, ""),
            (_, "fails") | (SnapshotGoal::Keep, "lost") => (SnapshotStatus::Failed, "no space left"),
            _ => (SnapshotStatus::Ready, ""),
        };
        SnapshotSeen {
            id: spec.id.clone(),
            status: status.into(),
            error: error.to_owned(),
            consistent: true,
        }
    };
    Some(SnapshotReport {
        snapshots: plan.snapshots.iter().map(status_of).collect(),
        // A requested rollback succeeds at once. Without a rollback, the id is empty.
        rollback_id: plan.rollback.clone().unwrap_or_default().id,
        rollback_error: String::new(),
        cloned: assignment.spec.as_ref().is_some_and(|spec| spec.name != "slow"),
    })
}

struct Fixture {
    client: PlasmaClient,
    project: Name,
    web: Name,
}

impl Fixture {
    /// Creates the VM `web` and waits until it runs.
    async fn new(client: PlasmaClient, project: Name) -> Self {
        let request = VmCreate::new("web", "tiny");
        wait_until("the VM is placed", async || {
            client.create_vm(&project, &request, None).await.ok()
        })
        .await;
        wait_until_settled(&client, &project, "web").await;
        let web = name("web");
        Self { client, project, web }
    }

    async fn attach_new_volume(&self, volume: &str) {
        let client = &self.client;
        let project = &self.project;
        client
            .create_volume(project, &volumes::volume_request(volume, "local", 8))
            .await
            .unwrap();
        volumes::wait_for_volume_state(client, project, volume, VolumeState::Available).await;
        client.attach_volume(project, &name(volume), "web").await.unwrap();
        volumes::wait_for_volume_state(client, project, volume, VolumeState::Attached).await;
    }

    async fn request_snapshot(&self, snapshot: &str) -> Result<VmSnapshot, ClientError> {
        self.client
            .create_vm_snapshot(&self.project, &self.web, &VmSnapshotCreate::new(snapshot))
            .await
    }

    async fn wait_for_operation(&self, operation: Option<String>) -> Operation {
        let id = operation.unwrap();
        wait_until("the operation has ended", async || {
            let operation = self.client.get_operation(&self.project, &id).await.unwrap();
            matches!(operation.state, OperationState::Done | OperationState::Failed).then_some(operation)
        })
        .await
    }

    /// Requests a snapshot and waits until its operation ends.
    async fn take_snapshot(&self, snapshot: &str) -> Operation {
        self.wait_for_operation(self.request_snapshot(snapshot).await.unwrap().operation)
            .await
    }

    async fn delete_snapshot(&self, snapshot: &str) {
        let deleting = self
            .client
            .delete_vm_snapshot(&self.project, &self.web, &name(snapshot))
            .await;
        assert_eq!(
            self.wait_for_operation(deleting.unwrap().operation).await.state,
            OperationState::Done
        );
    }

    async fn wait_for_snapshots(&self, expected: &[(&str, VmSnapshotState)]) {
        wait_until(&format!("the snapshots are {expected:?}"), async || {
            let snapshots = self
                .client
                .list_vm_snapshots(&self.project, &self.web)
                .await
                .unwrap();
            let states = snapshots
                .iter()
                .map(|snapshot| (snapshot.name.as_str(), snapshot.state));
            states.eq(expected.iter().copied()).then_some(())
        })
        .await;
    }

    /// Returns the bytes that count against the project's volume quota, which covers snapshots too.
    async fn storage_used(&self) -> u64 {
        self.client
            .get_quota(&self.project)
            .await
            .unwrap()
            .volume_bytes_used
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, ClientError>, kind: ErrorKind, text: &str) {
    let error = outcome.unwrap_err();
    assert!(
        error.kind() == Some(kind) && error.to_string().contains(text),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_holds_settings_volumes_and_quota_until_it_is_deleted() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], WITH_SNAPSHOTS).await;
    let fixture = Fixture::new(client, project).await;
    let client = &fixture.client;
    let project = &fixture.project;
    let web = &fixture.web;
    fixture.attach_new_volume("data").await;

    // A snapshot is charged to the quota, and keeps its volumes attached.
    let used_before = fixture.storage_used().await;
    assert_eq!(fixture.take_snapshot("first").await.kind, "create_snapshot");
    let first = client
        .get_vm_snapshot(project, web, &name("first"))
        .await
        .unwrap();
    assert_eq!(first.volumes, vec!["data".to_owned()]);
    assert!(first.consistent);
    assert_eq!(fixture.storage_used().await, used_before + first.size_bytes);
    let result = fixture.request_snapshot("first").await;
    assert_refused(result, ErrorKind::AlreadyExists, "already has");
    let result = fixture.request_snapshot("No Name").await;
    assert_refused(result, ErrorKind::InvalidArgument, "snapshot name");
    let detached = client.detach_volume(project, &name("data")).await;
    assert_refused(detached, ErrorKind::FailedPrecondition, "`first`");

    // A rollback restores the settings, and keeps later snapshots.
    let mut update = VmUpdate::default();
    update.vcpus = Some(2);
    client.update_vm(project, web, &update, None).await.unwrap();
    fixture.take_snapshot("second").await;
    let rollback = client.roll_back_vm(project, web, &name("first")).await.unwrap();
    assert_eq!(Some(rollback.vcpus), first.vcpus);
    assert_eq!(
        fixture.wait_for_operation(rollback.vm.operation).await.state,
        OperationState::Done
    );
    fixture
        .wait_for_snapshots(&[
            ("first", VmSnapshotState::Ready),
            ("second", VmSnapshotState::Ready),
        ])
        .await;

    // At the quota, a snapshot must be deleted before another is taken.
    let limits = QuotaLimits {
        volume_bytes: Some(fixture.storage_used().await),
        ..QuotaLimits::default()
    };
    let recounted = client.set_quota(project, &limits).await.unwrap();
    assert_eq!(recounted.volume_bytes_used, used_before + 2 * first.size_bytes);
    let result = fixture.request_snapshot("third").await;
    assert_refused(result, ErrorKind::ResourceExhausted, "quota");
    fixture.delete_snapshot("first").await;
    fixture.take_snapshot("third").await;

    // Purging the VM releases its snapshots.
    client.purge_vm(project, web).await.unwrap();
    wait_until_deleted(client, project, "web").await;
    assert_eq!(fixture.storage_used().await, used_before);
    let keys = cluster.vm_keys().await;
    assert!(!keys.iter().any(|key| key.contains("/snapshots/")), "{keys:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_lost_and_unfinished_snapshots_are_reported() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], WITH_SNAPSHOTS).await;
    let fixture = Fixture::new(client, project).await;

    // A failed snapshot leaves neither a record nor a charge.
    assert_eq!(
        fixture.take_snapshot("fails").await.error.as_deref(),
        Some("no space left")
    );
    fixture.wait_for_snapshots(&[]).await;
    assert_eq!(fixture.storage_used().await, 0);

    check_lost_snapshot(&fixture).await;
    check_unfinished_snapshot(&fixture).await;
    check_snapshot_limit(&fixture).await;
}

/// A lost snapshot cannot be rolled back to, but can be deleted.
async fn check_lost_snapshot(fixture: &Fixture) {
    fixture.take_snapshot("lost").await;
    fixture
        .wait_for_snapshots(&[("lost", VmSnapshotState::Lost)])
        .await;
    let rollback = fixture
        .client
        .roll_back_vm(&fixture.project, &fixture.web, &name("lost"))
        .await;
    assert_refused(rollback, ErrorKind::FailedPrecondition, "`lost`");
    fixture.delete_snapshot("lost").await;
}

/// An unfinished snapshot blocks the next one. Deleting it fails its operation.
async fn check_unfinished_snapshot(fixture: &Fixture) {
    let slow = fixture.request_snapshot("slow").await.unwrap();
    let result = fixture.request_snapshot("next").await;
    assert_refused(result, ErrorKind::FailedPrecondition, "taking a snapshot");
    fixture.delete_snapshot("slow").await;
    assert_eq!(
        fixture.wait_for_operation(slow.operation).await.state,
        OperationState::Failed
    );
}

/// A VM can have 32 snapshots. It must have none yet.
async fn check_snapshot_limit(fixture: &Fixture) {
    for number in 0..32 {
        fixture.take_snapshot(&format!("s{number}")).await;
    }
    let result = fixture.request_snapshot("more").await;
    assert_refused(result, ErrorKind::ResourceExhausted, "limit of 32");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_has_its_own_identity_and_protects_its_source_until_it_exists() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], WITH_SNAPSHOTS).await;
    let fixture = Fixture::new(client, project).await;
    let client = &fixture.client;
    let project = &fixture.project;
    let web = &fixture.web;

    // The snapshot `bare` is taken before the VM has a volume.
    fixture.take_snapshot("bare").await;
    fixture.attach_new_volume("data").await;

    // A clone of the VM gets a new id and address, and a copy of the volume.
    let source = client.get_vm(project, web).await.unwrap();
    let copy = client
        .clone_vm(project, web, &VmClone::new("copy"))
        .await
        .unwrap();
    assert!(copy.id != source.id && copy.address != source.address);
    fixture.wait_for_operation(copy.vm.operation).await;
    volumes::wait_for_volume_state(client, project, "copy-data", VolumeState::Attached).await;
    let duplicate = client.clone_vm(project, web, &VmClone::new("copy")).await;
    assert_refused(duplicate, ErrorKind::AlreadyExists, "`copy`");

    // An unfinished clone blocks the deletion of its source VM and snapshot.
    let mut slow = VmClone::new("slow");
    slow.snapshot = Some("bare".to_owned());
    client.clone_vm(project, web, &slow).await.unwrap();
    // `bare` has no volume, so its clone gets none.
    let volume_copy = client.get_volume(project, &name("slow-data")).await;
    assert!(volume_copy.unwrap_err().is_not_found());
    let result = client.delete_vm(project, web).await;
    assert_refused(result, ErrorKind::FailedPrecondition, "being cloned");
    let deleted = client.delete_vm_snapshot(project, web, &name("bare")).await;
    assert_refused(deleted, ErrorKind::FailedPrecondition, "being cloned");

    // Once the unfinished clone is deleted, its source can be deleted too.
    for vm in ["slow", "web"] {
        client.delete_vm(project, &name(vm)).await.unwrap();
        wait_until_deleted(client, project, vm).await;
    }
    let quota = client.get_quota(project).await.unwrap();
    // The VM `copy` remains, and so do the 8 MiB volumes `data` and `copy-data`.
    assert_eq!(quota.vms_used, 1);
    assert_eq!(quota.volumes_used, 2);
    assert_eq!(quota.volume_bytes_used, 16 << 20);
}
