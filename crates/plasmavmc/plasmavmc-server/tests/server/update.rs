//! Tests of updating a VM and of migrating a stopped VM.
//!
//! A VM's *generation* counts its changes. A change is *pending* until the running guest has it, which may
//! take a reboot. A new VM has one vCPU and 256 MiB of memory.

use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::{
    NodeUpdate, OperationState, QuotaLimits, VmCreate, VmMigrate, VmState, VmStop,
};
use plasmavmc_client::update::{VmReboot, VmUpdate};
use serde_json::{Value, json};

use crate::agent::{MigrationBehavior, NodeProfile, SMALL, SimAgent};
use crate::crash::{retry_while_unavailable, send_until_fail_point};
use crate::harness::{Cluster, Server, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};
use crate::migration::{wait_for_nodes, wait_for_operation};

const MIB: u64 = 1 << 20;

const WITH_VM_UPDATE: NodeProfile = NodeProfile {
    features: &[
        "vm_update",
        "offline_migration",
        "rescue",
        "restart_policy",
        "volumes",
        "boot_volumes",
    ],
    ..SMALL
};

/// A cluster with one node and the running VM `web`.
struct Fixture {
    cluster: Cluster,
    server: Server,
    client: PlasmaClient,
    project: Name,
    agent: SimAgent,
}

/// The resources that count against the project's quota and the node's capacity.
#[derive(Debug, PartialEq)]
struct Charge {
    vcpus: u32,
    memory_mib: u64,
}

fn update_request(fields: Value) -> VmUpdate {
    serde_json::from_value(fields).unwrap()
}

impl Fixture {
    async fn start(profile: NodeProfile) -> Self {
        let cluster = Cluster::start().await;
        let (server, client, project) = cluster.start_default_server().await;
        let agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], profile).await;
        wait_for_nodes(&client, 1).await;
        let fixture = Self {
            cluster,
            server,
            client,
            project,
            agent,
        };
        fixture.create_vm(VmCreate::new("web", "tiny")).await;
        fixture
    }

    async fn create_vm(&self, vm: VmCreate) {
        self.client.create_vm(&self.project, &vm, None).await.unwrap();
        wait_until_settled(&self.client, &self.project, &vm.name).await;
    }

    /// Waits for the VM's operation, asserts that it is of `kind` and has succeeded, and returns the updated
    /// VM.
    async fn wait_until_done(&self, accepted: &plasmavmc_client::types::Vm, kind: &str) -> VmDetails {
        let operation = wait_for_operation(&self.client, &self.project, accepted).await;
        assert_eq!(operation.kind.as_str(), kind, "{operation:?}");
        assert_eq!(operation.state, OperationState::Done, "{operation:?}");
        self.client
            .get_vm_details(&self.project, &accepted.name)
            .await
            .unwrap()
    }

    async fn update(&self, vm: &str, fields: Value) -> VmDetails {
        let accepted = self
            .client
            .update_vm(&self.project, &name(vm), &update_request(fields), None)
            .await;
        self.wait_until_done(&accepted.unwrap(), "update").await
    }

    /// Asserts that updating `web` fails with the given error and leaves its generation unchanged.
    async fn assert_update_refused(&self, fields: Value, kind: ErrorKind, expected_message: &str) {
        let before = self.client.get_vm(&self.project, &name("web")).await.unwrap();
        let result = self
            .client
            .update_vm(&self.project, &before.name, &update_request(fields), None)
            .await;
        let error = result.unwrap_err();
        assert!(
            error.kind() == Some(kind) && error.to_string().contains(expected_message),
            "{error:?}"
        );
        let after = self.client.get_vm(&self.project, &before.name).await.unwrap();
        assert_eq!(after.generation, before.generation);
    }

    /// Returns the vCPUs and MiB of memory that are charged, and asserts that the project's quota usage
    /// equals the node's claims.
    async fn charged_resources(&self) -> Charge {
        let quota = self.client.get_quota(&self.project).await.unwrap();
        let node = self.client.get_node(&name("node1")).await.unwrap();
        assert_eq!(quota.vcpus_used, node.vcpus_claimed);
        assert_eq!(quota.memory_bytes_used, node.memory_bytes_claimed);
        assert_eq!(quota.disk_bytes_used, node.disk_bytes_claimed);
        Charge {
            vcpus: quota.vcpus_used,
            memory_mib: quota.memory_bytes_used / MIB,
        }
    }

    /// Returns the format version of the first VM record in the store.
    async fn record_version(&self) -> Value {
        let records = self.cluster.store.list("/plasmavmc/v1/vms/").await.unwrap();
        serde_json::from_slice::<Value>(&records.kvs[0].value).unwrap()["version"].take()
    }

    async fn dns_names(&self) -> Vec<String> {
        let names = self
            .cluster
            .store
            .list("/plasmavmc/v1/names/default/")
            .await
            .unwrap();
        let last_segment = |key: &str| key.rsplit('/').next().unwrap().to_owned();
        names.kvs.iter().map(|kv| last_segment(&kv.key_text())).collect()
    }
}

/// Formats each change that the guest does not have yet as `FIELD CURRENT DESIRED`.
fn pending_changes(vm: &VmDetails) -> Vec<String> {
    let changes = vm.pending.iter();
    changes
        .map(|change| format!("{} {} {}", change.field, change.current, change.desired))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn growth_is_charged_at_once_and_a_shrink_is_freed_by_the_reboot() {
    let fixture = Fixture::start(WITH_VM_UPDATE).await;

    // The guest gets more vCPUs and a larger disk while it runs. The memory is pending but already charged.
    let grown = fixture
        .update(
            "web",
            json!({"vcpus": 4, "memory_bytes": 512 * MIB, "disk_bytes": 64 * MIB}),
        )
        .await;
    assert_eq!(pending_changes(&grown), ["memory_bytes 268435456 536870912"]);
    assert_eq!(
        fixture.charged_resources().await,
        Charge {
            vcpus: 4,
            memory_mib: 512
        }
    );
    assert_eq!(grown.disk_bytes, 64 * MIB);
    let newest_record_version = 3;
    assert_eq!(fixture.record_version().await, newest_record_version);

    // Memory that was never added to the guest is freed immediately. The guest still has four vCPUs, so they
    // stay charged.
    let shrunk = fixture
        .update(
            "web",
            json!({"vcpus": 2, "memory_bytes": 256 * MIB, "settings": {"max_vcpus": 8}}),
        )
        .await;
    assert_eq!(
        pending_changes(&shrunk),
        ["vcpus 4 2", "settings.max_vcpus null 8"]
    );
    assert_eq!(
        fixture.charged_resources().await,
        Charge {
            vcpus: 4,
            memory_mib: 256
        }
    );

    // The reboot applies the pending changes and frees the two vCPUs.
    let accepted = fixture
        .client
        .reboot_vm(&fixture.project, &shrunk.name, &VmReboot::default())
        .await
        .unwrap();
    let rebooted = fixture.wait_until_done(&accepted, "reboot").await;
    assert!(rebooted.pending.is_empty());
    assert_eq!(
        fixture.charged_resources().await,
        Charge {
            vcpus: 2,
            memory_mib: 256
        }
    );
    assert_eq!(fixture.agent.guests()[0].starts, 2);

    check_invalid_updates(&fixture).await;

    // Usage is recorded for each size that the VM was charged for.
    let usage = fixture.client.vm_usage(&fixture.project).await.unwrap();
    let sizes: Vec<_> = usage
        .iter()
        .map(|entry| (entry.vcpus, entry.memory_bytes / MIB))
        .collect();
    assert_eq!(sizes, [(1, 256), (4, 512), (4, 256), (2, 256)]);

    // Delete the VM while it is still charged for more vCPUs than it requests.
    fixture.update("web", json!({"vcpus": 1})).await;
    fixture
        .client
        .delete_vm(&fixture.project, &shrunk.name)
        .await
        .unwrap();
    wait_until_deleted(&fixture.client, &fixture.project, "web").await;
    assert_eq!(
        fixture.charged_resources().await,
        Charge {
            vcpus: 0,
            memory_mib: 0
        }
    );
}

/// Invalid updates change nothing. `web` must have two vCPUs and a disk of 64 MiB.
async fn check_invalid_updates(fixture: &Fixture) {
    let limits = QuotaLimits {
        vcpus: Some(3),
        ..QuotaLimits::default()
    };
    fixture.client.set_quota(&fixture.project, &limits).await.unwrap();
    let exhausted = ErrorKind::ResourceExhausted;
    let invalid = ErrorKind::InvalidArgument;
    fixture
        .assert_update_refused(json!({"vcpus": 4}), exhausted, "its quota is 3, and 2 more")
        .await;
    fixture
        .assert_update_refused(
            json!({"memory_bytes": 64_u64 << 30}),
            exhausted,
            "node1 does not have enough free memory",
        )
        .await;
    fixture
        .assert_update_refused(json!({"disk_bytes": 32 * MIB}), invalid, "cannot shrink")
        .await;
    fixture
        .assert_update_refused(json!({"vcpus": 0}), invalid, "virtual CPUs")
        .await;
    fixture
        .assert_update_refused(
            json!({"ssh_keys": ["404: Not Found"]}),
            invalid,
            "SSH key number 1",
        )
        .await;
    fixture
        .assert_update_refused(json!({"labels": {"a b": "c"}}), invalid, "a b")
        .await;
    fixture
        .assert_update_refused(json!({"settings": {"max_cpus": 2}}), invalid, "`max_cpus`")
        .await;
    fixture
        .assert_update_refused(
            json!({"ha": true, "restart": "never"}),
            invalid,
            "cannot be highly available",
        )
        .await;
    // HA needs a guard, the node's fencing agent, and this node has none.
    fixture
        .assert_update_refused(
            json!({"ha": true}),
            ErrorKind::FailedPrecondition,
            "no running guard",
        )
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rename_moves_the_claim_and_the_dns_record() {
    let fixture = Fixture::start(WITH_VM_UPDATE).await;
    let shared = VmCreate {
        volume_class: Some("shared".to_owned()),
        ..VmCreate::new("db", "tiny")
    };
    fixture.create_vm(shared).await;
    fixture
        .assert_update_refused(
            json!({"name": "db"}),
            ErrorKind::AlreadyExists,
            "`db` already exists",
        )
        .await;

    // The DNS record moves at once. A repeated request succeeds although `web` no longer exists.
    let idempotent_client = fixture.client.with_idempotency_key("rename");
    let rename = update_request(json!({"name": "www", "user_data": "#cloud-config\n{}"}));
    let accepted = idempotent_client
        .update_vm(&fixture.project, &name("web"), &rename, None)
        .await
        .unwrap();
    assert_eq!(fixture.dns_names().await, ["db", "www"]);
    assert_eq!(
        idempotent_client
            .update_vm(&fixture.project, &name("web"), &rename, None)
            .await
            .unwrap(),
        accepted
    );

    // The running guest still has its old name and user data, but the old name is free for a new VM.
    let renamed = fixture.wait_until_done(&accepted, "update").await;
    assert_eq!(
        pending_changes(&renamed),
        [r#"name "web" "www""#, "guest_data 0 1"]
    );
    fixture.create_vm(VmCreate::new("web", "tiny")).await;

    // Growing the root disk of `db` grows its boot volume. `seen_bytes` is the size that the node reports.
    fixture.update("db", json!({"disk_bytes": 64 * MIB})).await;
    let volume = fixture
        .client
        .get_volume(&fixture.project, &name("db"))
        .await
        .unwrap();
    let quota = fixture.client.get_quota(&fixture.project).await.unwrap();
    assert_eq!(
        [volume.size_bytes, volume.seen_bytes, quota.volume_bytes_used],
        [64 * MIB; 3]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn labels_and_protection_honor_if_match() {
    let fixture = Fixture::start(SMALL).await;
    let (web, original_etag) = fixture
        .client
        .get_vm_with_etag(&fixture.project, &name("web"))
        .await
        .unwrap();

    // The first update changes the ETag, so the same request fails when it is repeated.
    let protect =
        update_request(json!({"labels": {"a": "1", "b": "2"}, "settings": {"deletion_protection": true}}));
    fixture
        .client
        .update_vm(&fixture.project, &web.name, &protect, Some(&original_etag))
        .await
        .unwrap();
    let stale_update = fixture
        .client
        .update_vm(&fixture.project, &web.name, &protect, Some(&original_etag))
        .await;
    assert!(
        stale_update
            .unwrap_err()
            .to_string()
            .contains("`If-Match` failed")
    );
    let error = fixture
        .client
        .delete_vm(&fixture.project, &web.name)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("deletion protection"), "{error}");

    // A `null` removes a label or a setting.
    let unprotected = fixture
        .update(
            "web",
            json!({"labels": {"a": null}, "settings": {"deletion_protection": null}}),
        )
        .await;
    assert_eq!(json!(unprotected.labels), json!({"b": "2"}));
    fixture
        .client
        .delete_vm(&fixture.project, &web.name)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_is_not_restarted_elsewhere_before_its_node_confirms_ha() {
    let fixture = Fixture::start(WITH_VM_UPDATE).await;
    // HA needs a guard, the node's fencing agent.
    crate::takeover::register_guard(&fixture.cluster, "node1").await;
    let web = name("web");
    // Returns the server's explanation of whether the VM would be restarted elsewhere.
    let failover_explanation = async || {
        let explanation = fixture.client.explain_vm(&fixture.project, &web).await.unwrap();
        explanation.restart_elsewhere
    };
    let without_ha = failover_explanation().await;

    // While the agent is disconnected, HA stays pending and has no effect.
    fixture.agent.disconnect().await;
    let accepted = fixture
        .client
        .update_vm(&fixture.project, &web, &update_request(json!({"ha": true})), None)
        .await
        .unwrap();
    assert_eq!(pending_changes(&accepted), ["ha false true"]);
    assert_eq!(failover_explanation().await, without_ha);

    // HA takes effect once the agent has reconnected and confirmed it.
    let hub = vec![fixture.server.endpoint()];
    let _restarted = SimAgent::start_with(
        &fixture.cluster,
        "node1",
        hub,
        WITH_VM_UPDATE,
        fixture.agent.state.clone(),
    )
    .await;
    let confirmed = fixture.wait_until_done(&accepted, "update").await;
    assert!(confirmed.pending.is_empty());
    assert_ne!(failover_explanation().await, without_ha);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_dies_during_a_change_charges_it_once() {
    let fixture = Fixture::start(WITH_VM_UPDATE).await;
    let token = fixture
        .cluster
        .user_token("other", iam_client::Role::Admin, iam_client::Node::Root);

    // Halt and kill a server at a fail point, first just before and then just after it commits the update.
    for (vcpus, point) in [(2, "change.decided"), (3, "change.written")] {
        let victim = fixture.cluster.start_server(&format!("vmc-{vcpus}")).await;
        let web = name("web");
        let update = update_request(json!({"vcpus": vcpus}));
        let victim_client = fixture
            .cluster
            .client(&victim, &token)
            .with_idempotency_key(&format!("grow-{vcpus}"));
        let reached = victim.fail_points.arm(point);
        send_until_fail_point(
            point,
            reached,
            victim_client.update_vm(&fixture.project, &web, &update, None),
        )
        .await;
        victim.kill();

        // Retry the request on the surviving server.
        let idempotent_client = fixture.client.with_idempotency_key(&format!("grow-{vcpus}"));
        let accepted = retry_while_unavailable(point, async || {
            idempotent_client
                .update_vm(&fixture.project, &web, &update, None)
                .await
        })
        .await;
        // The generation and the vCPUs both start at 1, and grow by one with each update.
        assert_eq!(
            fixture.wait_until_done(&accepted, "update").await.generation,
            u64::from(vcpus)
        );
        assert_eq!(
            fixture.charged_resources().await,
            Charge {
                vcpus,
                memory_mib: 256
            }
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_vm_moves_unless_it_is_started_meanwhile() {
    let fixture = Fixture::start(WITH_VM_UPDATE).await;
    let web = name("web");
    let any_node = VmMigrate::default();
    let hub = vec![fixture.server.endpoint()];
    let target_agent = SimAgent::start(&fixture.cluster, "node2", hub, WITH_VM_UPDATE).await;
    wait_for_nodes(&fixture.client, 2).await;
    let stop = async || {
        let accepted = fixture
            .client
            .stop_vm(&fixture.project, &web, &VmStop::default())
            .await;
        fixture.wait_until_done(&accepted.unwrap(), "stop").await;
    };

    // Starting the VM cancels its stalled migration.
    stop().await;
    target_agent.state.lock().unwrap().migration_behavior = MigrationBehavior::Stall;
    let accepted = fixture
        .client
        .migrate_vm(&fixture.project, &web, &any_node)
        .await
        .unwrap();
    fixture
        .assert_update_refused(
            json!({"vcpus": 2}),
            ErrorKind::FailedPrecondition,
            "is migrating to node node2",
        )
        .await;
    fixture.client.start_vm(&fixture.project, &web).await.unwrap();
    let cancelled = wait_for_operation(&fixture.client, &fixture.project, &accepted).await;
    assert_eq!(cancelled.error.as_deref(), Some("superseded by `start`"));
    assert_eq!(
        wait_until_settled(&fixture.client, &fixture.project, "web")
            .await
            .node
            .as_deref(),
        Some("node1")
    );

    // A drain moves the stopped VM without starting it.
    stop().await;
    target_agent.state.lock().unwrap().migration_behavior = MigrationBehavior::Succeed;
    let drain = NodeUpdate {
        draining: Some(true),
        ..NodeUpdate::default()
    };
    fixture.client.update_node(&name("node1"), &drain).await.unwrap();
    let moved = wait_until("the VM is on node2", async || {
        let vm = fixture.client.get_vm(&fixture.project, &web).await.unwrap();
        (vm.node.as_deref() == Some("node2") && fixture.agent.guests().is_empty()).then_some(vm)
    })
    .await;
    assert_eq!(
        fixture.wait_until_done(&moved, "migrate").await.state,
        VmState::Stopped
    );
    assert_eq!(target_agent.guests()[0].starts, 0);
}
