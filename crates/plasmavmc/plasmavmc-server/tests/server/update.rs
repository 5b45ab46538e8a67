//! Tests of updating a VM and of migrating a stopped VM.

use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::{
    NodeUpdate, OperationState, QuotaLimits, VmCreate, VmMigrate, VmState, VmStop,
};
use plasmavmc_client::update::{VmReboot, VmUpdate};
use serde_json::{Value, json};

use crate::agent::{Mood, SMALL, SimAgent, Size};
use crate::crash::{ask_and_cut, insist};
use crate::harness::{Cluster, Server, name, until};
use crate::lifecycle::{gone, settled};
use crate::migration::{ended, nodes};

const MIB: u64 = 1 << 20;

const UPDATES: Size = Size {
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

fn request(fields: Value) -> VmUpdate {
    serde_json::from_value(fields).unwrap()
}

impl Fixture {
    async fn start(size: Size) -> Self {
        let cluster = Cluster::start().await;
        let (server, client, project) = cluster.ready().await;
        let agent = SimAgent::start(&cluster, "node1", vec![server.endpoint()], size).await;
        nodes(&client, 1).await;
        let fixture = Self {
            cluster,
            server,
            client,
            project,
            agent,
        };
        fixture.create(VmCreate::new("web", "tiny")).await;
        fixture
    }

    async fn create(&self, vm: VmCreate) {
        self.client.create_vm(&self.project, &vm, None).await.unwrap();
        settled(&self.client, &self.project, &vm.name).await;
    }

    /// Waits for the VM's operation, asserts that it is of `kind` and has succeeded, and returns the updated
    /// VM.
    async fn done(&self, begun: &plasmavmc_client::types::Vm, kind: &str) -> VmDetails {
        let operation = ended(&self.client, &self.project, begun).await;
        assert_eq!(
            (operation.kind.as_str(), operation.state),
            (kind, OperationState::Done),
            "{operation:?}"
        );
        self.client
            .get_vm_details(&self.project, &begun.name)
            .await
            .unwrap()
    }

    async fn update(&self, vm: &str, fields: Value) -> VmDetails {
        let begun = self
            .client
            .update_vm(&self.project, &name(vm), &request(fields), None)
            .await;
        self.done(&begun.unwrap(), "update").await
    }

    /// Asserts that updating `web` fails with the given error and leaves its generation unchanged.
    async fn refused(&self, fields: Value, kind: ErrorKind, words: &str) {
        let before = self.client.get_vm(&self.project, &name("web")).await.unwrap();
        let refused = self
            .client
            .update_vm(&self.project, &before.name, &request(fields), None)
            .await;
        let error = refused.unwrap_err();
        assert!(
            error.kind() == Some(kind) && error.to_string().contains(words),
            "{error:?}"
        );
        let after = self.client.get_vm(&self.project, &before.name).await.unwrap();
        assert_eq!(after.generation, before.generation);
    }

    /// Returns the vCPUs and MiB of memory that are charged, and asserts that the project's quota usage
    /// equals the node's claims.
    async fn charged(&self) -> (u32, u64) {
        let quota = self.client.get_quota(&self.project).await.unwrap();
        let node = self.client.get_node(&name("node1")).await.unwrap();
        let charged = (quota.vcpus_used, quota.memory_bytes_used, quota.disk_bytes_used);
        assert_eq!(
            charged,
            (
                node.vcpus_claimed,
                node.memory_bytes_claimed,
                node.disk_bytes_claimed
            )
        );
        (charged.0, charged.1 / MIB)
    }

    async fn record_version(&self) -> Value {
        let records = self.cluster.store.list("/plasmavmc/v1/vms/").await.unwrap();
        serde_json::from_slice::<Value>(&records.kvs[0].value).unwrap()["version"].take()
    }

    async fn published(&self) -> Vec<String> {
        let names = self
            .cluster
            .store
            .list("/plasmavmc/v1/names/default/")
            .await
            .unwrap();
        let last = |key: &str| key.rsplit('/').next().unwrap().to_owned();
        names.kvs.iter().map(|kv| last(&kv.key_text())).collect()
    }
}

fn pending(vm: &VmDetails) -> Vec<String> {
    let changes = vm.pending.iter();
    changes
        .map(|change| format!("{} {} {}", change.field, change.current, change.desired))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn growth_is_charged_at_once_and_a_shrink_is_freed_by_the_reboot() {
    let f = Fixture::start(UPDATES).await;
    let grown = f
        .update(
            "web",
            json!({"vcpus": 4, "memory_bytes": 512 * MIB, "disk_bytes": 64 * MIB}),
        )
        .await;
    assert_eq!(pending(&grown), ["memory_bytes 268435456 536870912"]);
    assert_eq!((f.charged().await, grown.disk_bytes), ((4, 512), 64 * MIB));
    assert_eq!(f.record_version().await, 3);

    // Memory that was never added to the guest is freed immediately. Its vCPUs stay charged until the reboot.
    let shrunk = f
        .update(
            "web",
            json!({"vcpus": 2, "memory_bytes": 256 * MIB, "settings": {"max_vcpus": 8}}),
        )
        .await;
    assert_eq!(pending(&shrunk), ["vcpus 4 2", "settings.max_vcpus null 8"]);
    assert_eq!(f.charged().await, (4, 256));
    let begun = f
        .client
        .reboot_vm(&f.project, &shrunk.name, &VmReboot::default())
        .await
        .unwrap();
    assert!(f.done(&begun, "reboot").await.pending.is_empty());
    assert_eq!((f.charged().await, f.agent.guests()[0].starts), ((2, 256), 2));

    let limits = QuotaLimits {
        vcpus: Some(3),
        ..QuotaLimits::default()
    };
    f.client.set_quota(&f.project, &limits).await.unwrap();
    let exhausted = ErrorKind::ResourceExhausted;
    let invalid = ErrorKind::InvalidArgument;
    f.refused(json!({"vcpus": 4}), exhausted, "its quota is 3, and 2 more")
        .await;
    f.refused(
        json!({"memory_bytes": 64_u64 << 30}),
        exhausted,
        "node1 does not have enough free memory",
    )
    .await;
    f.refused(json!({"disk_bytes": 32 * MIB}), invalid, "cannot shrink")
        .await;
    f.refused(json!({"vcpus": 0}), invalid, "virtual CPUs").await;
    f.refused(
        json!({"ssh_keys": ["404: Not Found"]}),
        invalid,
        "SSH key number 1",
    )
    .await;
    f.refused(json!({"labels": {"a b": "c"}}), invalid, "a b").await;
    f.refused(json!({"settings": {"max_cpus": 2}}), invalid, "`max_cpus`")
        .await;
    f.refused(
        json!({"ha": true, "restart": "never"}),
        invalid,
        "cannot be highly available",
    )
    .await;
    f.refused(
        json!({"ha": true}),
        ErrorKind::FailedPrecondition,
        "no running guard",
    )
    .await;

    let usage = f.client.vm_usage(&f.project).await.unwrap();
    let sizes: Vec<_> = usage
        .iter()
        .map(|entry| (entry.vcpus, entry.memory_bytes / MIB))
        .collect();
    assert_eq!(sizes, [(1, 256), (4, 512), (4, 256), (2, 256)]);

    // Delete the VM while it is still charged for more vCPUs than it requests.
    f.update("web", json!({"vcpus": 1})).await;
    f.client.delete_vm(&f.project, &shrunk.name).await.unwrap();
    gone(&f.client, &f.project, "web").await;
    assert_eq!(f.charged().await, (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rename_moves_the_claim_and_the_dns_record() {
    let f = Fixture::start(UPDATES).await;
    let shared = VmCreate {
        volume_class: Some("shared".to_owned()),
        ..VmCreate::new("db", "tiny")
    };
    f.create(shared).await;
    f.refused(
        json!({"name": "db"}),
        ErrorKind::AlreadyExists,
        "`db` already exists",
    )
    .await;

    let keyed = f.client.with_idempotency_key("rename");
    let rename = request(json!({"name": "www", "user_data": "#cloud-config\n{}"}));
    let begun = keyed
        .update_vm(&f.project, &name("web"), &rename, None)
        .await
        .unwrap();
    assert_eq!(f.published().await, ["db", "www"]);
    assert_eq!(
        keyed
            .update_vm(&f.project, &name("web"), &rename, None)
            .await
            .unwrap(),
        begun
    );
    let renamed = f.done(&begun, "update").await;
    assert_eq!(pending(&renamed), [r#"name "web" "www""#, "guest_data 0 1"]);
    f.create(VmCreate::new("web", "tiny")).await;

    f.update("db", json!({"disk_bytes": 64 * MIB})).await;
    let volume = f.client.get_volume(&f.project, &name("db")).await.unwrap();
    let quota = f.client.get_quota(&f.project).await.unwrap();
    assert_eq!(
        [volume.size_bytes, volume.seen_bytes, quota.volume_bytes_used],
        [64 * MIB; 3]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn labels_and_protection_honor_if_match() {
    let f = Fixture::start(SMALL).await;
    let (web, stale) = f.client.get_vm_with_etag(&f.project, &name("web")).await.unwrap();
    let protect = request(json!({"labels": {"a": "1", "b": "2"}, "settings": {"deletion_protection": true}}));
    f.client
        .update_vm(&f.project, &web.name, &protect, Some(&stale))
        .await
        .unwrap();
    let again = f
        .client
        .update_vm(&f.project, &web.name, &protect, Some(&stale))
        .await;
    assert!(again.unwrap_err().to_string().contains("`If-Match` failed"));
    let refused = f.client.delete_vm(&f.project, &web.name).await.unwrap_err();
    assert!(refused.to_string().contains("deletion protection"), "{refused}");

    let open = f
        .update(
            "web",
            json!({"labels": {"a": null}, "settings": {"deletion_protection": null}}),
        )
        .await;
    assert_eq!(json!(open.labels), json!({"b": "2"}));
    f.client.delete_vm(&f.project, &web.name).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_is_not_restarted_elsewhere_before_its_node_confirms_ha() {
    let f = Fixture::start(UPDATES).await;
    crate::takeover::guard(&f.cluster, "node1").await;
    let web = name("web");
    let elsewhere = async || {
        f.client
            .explain_vm(&f.project, &web)
            .await
            .unwrap()
            .restart_elsewhere
    };
    let without_ha = elsewhere().await;
    f.agent.hang_up().await;
    let begun = f
        .client
        .update_vm(&f.project, &web, &request(json!({"ha": true})), None)
        .await
        .unwrap();
    assert_eq!(pending(&begun), ["ha false true"]);
    assert_eq!(elsewhere().await, without_ha);
    let hub = vec![f.server.endpoint()];
    let _back = SimAgent::start_with(&f.cluster, "node1", hub, UPDATES, f.agent.memory.clone()).await;
    assert!(f.done(&begun, "update").await.pending.is_empty());
    assert_ne!(elsewhere().await, without_ha);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_dies_during_a_change_charges_it_once() {
    let f = Fixture::start(UPDATES).await;
    let token = f
        .cluster
        .user("other", iam_client::Role::Admin, iam_client::Node::Root);
    for (vcpus, point) in (2..).zip(["change.decided", "change.written"]) {
        let victim = f.cluster.server(&format!("vmc-{vcpus}")).await;
        let web = name("web");
        let update = request(json!({"vcpus": vcpus}));
        let dying = f
            .cluster
            .client(&victim, &token)
            .with_idempotency_key(&format!("grow-{vcpus}"));
        let reached = victim.fail_points.arm(point);
        ask_and_cut(point, reached, dying.update_vm(&f.project, &web, &update, None)).await;
        victim.kill();
        let keyed = f.client.with_idempotency_key(&format!("grow-{vcpus}"));
        let begun = insist(point, async || {
            keyed.update_vm(&f.project, &web, &update, None).await
        })
        .await;
        assert_eq!(f.done(&begun, "update").await.generation, u64::from(vcpus));
        assert_eq!(f.charged().await, (vcpus, 256));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_vm_moves_unless_it_is_started_meanwhile() {
    let f = Fixture::start(UPDATES).await;
    let web = name("web");
    let anywhere = VmMigrate::default();
    let hub = vec![f.server.endpoint()];
    let other = SimAgent::start(&f.cluster, "node2", hub, UPDATES).await;
    nodes(&f.client, 2).await;
    let stop = async || {
        let begun = f.client.stop_vm(&f.project, &web, &VmStop::default()).await;
        f.done(&begun.unwrap(), "stop").await;
    };
    stop().await;
    other.memory.lock().unwrap().mood = Mood::Silent;
    let begun = f.client.migrate_vm(&f.project, &web, &anywhere).await.unwrap();
    f.refused(
        json!({"vcpus": 2}),
        ErrorKind::FailedPrecondition,
        "is migrating to node node2",
    )
    .await;
    f.client.start_vm(&f.project, &web).await.unwrap();
    let cancelled = ended(&f.client, &f.project, &begun).await;
    assert_eq!(cancelled.error.as_deref(), Some("superseded by `start`"));
    assert_eq!(
        settled(&f.client, &f.project, "web").await.node.as_deref(),
        Some("node1")
    );

    stop().await;
    other.memory.lock().unwrap().mood = Mood::Willing;
    let drain = NodeUpdate {
        draining: Some(true),
        ..NodeUpdate::default()
    };
    f.client.update_node(&name("node1"), &drain).await.unwrap();
    let moved = until("the VM is on node2", async || {
        let vm = f.client.get_vm(&f.project, &web).await.unwrap();
        (vm.node.as_deref() == Some("node2") && f.agent.guests().is_empty()).then_some(vm)
    })
    .await;
    assert_eq!(f.done(&moved, "migrate").await.state, VmState::Stopped);
    assert_eq!(other.guests()[0].starts, 0);
}
