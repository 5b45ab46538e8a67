//! Tests of restoring the store from a backup while the nodes keep their newer VMs and volumes.
//!
//! After a restore, each node reports its *holdings*, the VMs and volumes that it has, to the hub, which is
//! the server's endpoint for agents. The server then reconciles its records with these reports:
//!
//! - An *orphan* is a VM or volume that a node has but the restored store lacks.
//! - An *epoch* increases whenever a VM or volume gets a new owner. A VM's *generation* counts its changes.
//! - An *eviction record* tells a node to give up its outdated copy of a VM.
//! - A *claim* reserves an address or a part of a node's capacity.

use std::collections::BTreeSet;

use chainfire_client::KeyValue;
use hearth_service::client::{ChannelOptions, channel};
use hearth_types::{ErrorKind, Name};
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::agent::node_disks_client::NodeDisksClient;
use plasmavmc_client::agent::node_holdings_client::NodeHoldingsClient;
use plasmavmc_client::agent::{Assignment, HeldVolume, Holdings, Purge, TrashEntry, TrashReport};
use plasmavmc_client::snapshots::VmSnapshotCreate;
use plasmavmc_client::types::{
    NetworkCreate, NodeUpdate, Operation, OperationState, OrphanAdopt, Vm, VmCreate, VmState, VolumeState,
};

use crate::agent::{NodeProfile, SimAgent};
use crate::harness::{Cluster, Server, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};
use crate::volumes::{volume_request, wait_for_volume_state};

const NODE_PROFILE: NodeProfile = NodeProfile {
    features: &[
        "pause",
        "resets",
        "volumes",
        "security_groups",
        "networks",
        "snapshots",
        "trash",
    ],
    vcpus: 16,
    ..crate::agent::SMALL
};
const CLUSTER_KEY: &str = "/plasmavmc/v1/cluster/info";
const VOLUME_MIB: u64 = 8;
const VOLUME_BYTES: u64 = VOLUME_MIB << 20;

/// Makes the records look as if they had been written by another cluster of Chainfire, the key-value store.
/// The server detects a restore by such a change of the cluster id.
pub(crate) async fn mark_as_restored(cluster: &Cluster) {
    let cluster_info = r#"{"version": 1, "chainfire": 1, "restored": false, "unheard": []}"#;
    cluster.store.put(CLUSTER_KEY, cluster_info).await.unwrap();
}

/// The kind of release that took a backup of the store.
#[derive(Clone, Copy, PartialEq)]
enum BackupFormat {
    Current,
    /// The release did not record the id of its Chainfire cluster.
    Legacy,
}

struct Fixture {
    cluster: Cluster,
    server: Server,
    client: PlasmaClient,
    project: Name,
}

impl Fixture {
    /// Starts a cluster with one server and the node `n1`, whose agent is returned too.
    async fn start() -> (Fixture, SimAgent) {
        let cluster = Cluster::start().await;
        let (server, client, project) = cluster.start_default_server().await;
        let fixture = Fixture {
            cluster,
            server,
            client,
            project,
        };
        let agent = fixture.start_agent("n1").await;
        (fixture, agent)
    }

    /// Starts an agent and waits until it has received its first full sync.
    async fn start_agent(&self, node: &str) -> SimAgent {
        let agent = SimAgent::start(&self.cluster, node, vec![self.server.endpoint()], NODE_PROFILE).await;
        wait_until("the agent is connected", async || {
            agent
                .state
                .lock()
                .unwrap()
                .received_messages
                .contains(&"full sync")
                .then_some(())
        })
        .await;
        agent
    }

    /// Returns a copy of all records except for the election and the servers' registrations.
    async fn backup(&self) -> Vec<KeyValue> {
        let all = self.cluster.store.list("/plasmavmc/").await.unwrap().kvs;
        let is_server_key = |kv: &KeyValue| {
            ["/leader", "/servers/"]
                .iter()
                .any(|part| kv.key_text().contains(part))
        };
        all.into_iter().filter(|kv| !is_server_key(kv)).collect()
    }

    /// Replaces the store's contents with `backup` and restarts the server.
    async fn restore(self, backup: &[KeyValue], format: BackupFormat) -> Fixture {
        let cluster = self.cluster;
        let mut config = Cluster::default_config();
        config.listen = self.server.address;
        self.server.stop().await;
        for kv in cluster.store.list("/plasmavmc/").await.unwrap().kvs {
            cluster.store.delete(&kv.key).await.unwrap();
        }
        // The test restores into the same Chainfire cluster. The backup's cluster record has that cluster's
        // id and would hide the restore, so it is left out.
        for kv in backup.iter().filter(|kv| kv.key != CLUSTER_KEY.as_bytes()) {
            cluster.store.put(&kv.key, kv.value.clone()).await.unwrap();
        }
        if format == BackupFormat::Current {
            mark_as_restored(&cluster).await;
        }
        Fixture {
            server: cluster.start_server_with("vmc-1", config).await,
            cluster,
            ..self
        }
    }

    /// Reports a node's VMs and volumes as an agent does. Returns the ids of the VMs that the hub orders it
    /// to stop.
    async fn report_holdings(&self, node: &str, vms: &[Assignment], volumes: &[HeldVolume]) -> Vec<String> {
        let identity = self.cluster.identity(&format!("node/{node}"));
        let hub = channel(
            &self.server.endpoint(),
            Some(&identity),
            &ChannelOptions::default(),
        )
        .unwrap();
        let mut hub = NodeHoldingsClient::new(hub);
        let mut holdings = Holdings {
            vms: vms.to_vec(),
            volumes: volumes.to_vec(),
            confirmed: Vec::new(),
        };
        // The server records an orphan only after the node has confirmed it in a second report.
        let first_reply = hub.report(holdings.clone()).await.unwrap().into_inner();
        holdings.confirmed = first_reply.unconfirmed;
        let reply = hub.report(holdings).await.unwrap().into_inner();
        assert_eq!(reply.unconfirmed, Vec::<String>::new());
        reply.stop
    }

    /// Returns the purge orders that `n1` receives when it reports an empty trash.
    async fn purge_orders(&self) -> Vec<Purge> {
        self.sync_trash("n1", &[]).await
    }

    /// Reports the entries of a node's trash, and returns the purge orders that the node receives.
    async fn sync_trash(&self, node: &str, entries: &[&str]) -> Vec<Purge> {
        let identity = self.cluster.identity(&format!("node/{node}"));
        let hub = channel(
            &self.server.endpoint(),
            Some(&identity),
            &ChannelOptions::default(),
        );
        let entries = entries.iter().map(|&name| TrashEntry {
            name: name.to_owned(),
            used_bytes: 1 << 20,
        });
        let report = TrashReport {
            class: "local".to_owned(),
            entries: entries.collect(),
            ..TrashReport::default()
        };
        let orders = NodeDisksClient::new(hub.unwrap()).sync_trash(report).await;
        orders.unwrap().into_inner().purges
    }

    /// Returns the eviction record for the copy of `vm` on `node`, if there is one.
    async fn eviction(&self, node: &str, vm: &Vm) -> Option<serde_json::Value> {
        let key = format!("/plasmavmc/v1/evicted/{node}/{}", vm.id);
        let record = self.cluster.store.get(key).await.unwrap()?;
        Some(serde_json::from_slice(&record.value).unwrap())
    }

    /// Returns the name of the trash entry to which a node must move its superseded copy of a VM. A trash
    /// *item* is the server's record of deleted data, and an *entry* is that data on a node.
    async fn superseded_entry(&self, node: &str, vm: &Vm) -> String {
        let eviction = self
            .eviction(node, vm)
            .await
            .expect("the superseded copy has no eviction record");
        let item = eviction["trash_item"].as_str().unwrap();
        format!("{item}.{}.superseded", vm.id)
    }

    async fn wait_for_operation(&self, id: Option<String>) -> Operation {
        wait_until("the operation ends", async || {
            let id = id.as_ref().unwrap();
            let operation = self.client.get_operation(&self.project, id).await.unwrap();
            operation.ended_at.is_some().then_some(operation)
        })
        .await
    }

    async fn create_vm(&self, project: &Name, vm: &str) -> Vm {
        self.create_vm_in_network(project, vm, None).await
    }

    /// Creates a VM in a private network, or in the default network for `None`, and waits until it settles.
    async fn create_vm_in_network(&self, project: &Name, vm: &str, network: Option<&str>) -> Vm {
        let request = VmCreate {
            network: network.map(str::to_owned),
            ..VmCreate::new(vm, "tiny")
        };
        self.client.create_vm(project, &request, None).await.unwrap();
        wait_until_settled(&self.client, project, vm).await
    }

    async fn create_network(&self, project: &Name, network: &str) {
        let request = NetworkCreate {
            name: network.to_owned(),
            subnet: "10.0.0.0/29".to_owned(),
        };
        self.client.create_network(project, &request).await.unwrap();
    }

    /// Creates a local volume and returns it as `n1` would report it.
    async fn create_volume(&self, volume: &str) -> HeldVolume {
        let request = volume_request(volume, "local", VOLUME_MIB);
        self.client.create_volume(&self.project, &request).await.unwrap();
        let created =
            wait_for_volume_state(&self.client, &self.project, volume, VolumeState::Available).await;
        HeldVolume {
            volume_id: created.id.to_string(),
            class: "local".to_owned(),
            size_bytes: VOLUME_BYTES,
            epoch: 1,
            opened_by: "n1".to_owned(),
            pool: String::new(),
        }
    }

    /// Waits until the reconciler has made a whole pass over the current claims. It plants a stale claim and
    /// waits for its removal twice, because the first pass may have begun before this call.
    async fn wait_for_sweep(&self) {
        const STALE_CLAIM_KEY: &str = "/plasmavmc/v1/addresses/192.0.2.1";
        let nil = uuid::Uuid::nil();
        for _ in 0..2 {
            let claim = format!(r#"{{"version": 1, "project_id": "{nil}", "vm": "{nil}"}}"#);
            self.cluster.store.put(STALE_CLAIM_KEY, claim).await.unwrap();
            let claim_is_removed = async || {
                let claim = self.cluster.store.get(STALE_CLAIM_KEY).await.unwrap();
                claim.is_none().then_some(())
            };
            wait_until("the sweep removes the stale claim", claim_is_removed).await;
        }
    }
}

/// Disconnects an agent and returns the VMs that its node has.
async fn power_off(agent: SimAgent) -> Vec<Assignment> {
    agent.disconnect().await;
    agent.guests().into_iter().map(|guest| guest.assignment).collect()
}

/// Returns a request that adopts an orphan under its former project and name.
fn adopt_unchanged() -> OrphanAdopt {
    OrphanAdopt {
        project: None,
        name: None,
    }
}

fn adopt_into(project: &str) -> OrphanAdopt {
    OrphanAdopt {
        project: Some(project.to_owned()),
        name: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_vms_and_volumes_hold_their_claims_until_they_are_adopted_or_deleted() {
    let (fixture, agent) = Fixture::start().await;

    // Back up the empty cluster, and then create VMs and volumes.
    let backup = fixture.backup().await;
    let project = fixture.project.clone();
    let vm_to_adopt = fixture.create_vm(&project, "web").await;
    let vm_to_delete = fixture.create_vm(&project, "junk").await;
    let mut volumes = [
        fixture.create_volume("data").await,
        fixture.create_volume("loose").await,
        fixture.create_volume("junk").await,
    ];
    fixture
        .client
        .attach_volume(&project, &name("data"), "web")
        .await
        .unwrap();
    wait_for_volume_state(&fixture.client, &project, "data", VolumeState::Attached).await;
    // The attachment gave `data` a new epoch.
    volumes[0].epoch = 2;
    let node_before = fixture.client.get_node(&name("n1")).await.unwrap();
    let node_vms = power_off(agent).await;

    // After the restore they are orphans: they have no project, but keep their capacity and addresses.
    let fixture = fixture.restore(&backup, BackupFormat::Legacy).await;
    let client = &fixture.client;
    let vms_to_stop = fixture.report_holdings("n1", &node_vms, &volumes).await;
    assert_eq!(vms_to_stop, Vec::<String>::new());
    let agent = fixture.start_agent("n1").await;
    fixture.wait_for_sweep().await;
    let listed = client.list_orphans().await.unwrap();
    assert_eq!(listed.items.len(), 5, "expected two VMs and three volumes");
    assert_eq!(listed.awaited_nodes.len(), 0);
    assert_eq!(listed.items[0].address.map(Into::into), vm_to_adopt.address);
    assert!(listed.items[0].project_exists);
    assert_eq!(
        client.get_node(&name("n1")).await.unwrap(),
        node_before,
        "the orphans' capacity counts as used"
    );
    let claim = format!("/plasmavmc/v1/addresses/{}", vm_to_adopt.address.unwrap());
    assert!(fixture.cluster.store.get(&claim).await.unwrap().is_some());
    assert_eq!(client.all_vms(&project, 10).await.unwrap(), []);

    check_tenant_cannot_list_orphans(&fixture, &project).await;
    let [attached, detached, junk] = &volumes;
    check_invalid_adoptions(&fixture, &vm_to_adopt, attached, detached).await;
    check_vm_adoption(client, &project, &agent, &vm_to_adopt, &node_vms).await;

    // Adopt one volume and delete the remaining orphans, which frees their claims.
    let adoption = OrphanAdopt {
        name: Some("found".to_owned()),
        ..adopt_into("default")
    };
    client.adopt_orphan(&detached.volume_id, &adoption).await.unwrap();
    assert_eq!(
        wait_for_volume_state(client, &project, "found", VolumeState::Available)
            .await
            .size_bytes,
        VOLUME_BYTES
    );
    client.delete_orphan(&vm_to_delete.id.to_string()).await.unwrap();
    client.delete_orphan(&junk.volume_id).await.unwrap();
    // The node keeps two VMs: the adopted `old-web`, and the `web` that `check_invalid_adoptions` created.
    // These claim as much disk space as the two original VMs did, so only the deleted volume's is freed.
    let expected_disk_bytes = node_before.disk_bytes_claimed - VOLUME_BYTES;
    wait_until("the node has removed both", async || {
        let node = client.get_node(&name("n1")).await.unwrap();
        (node.vms == 2 && node.disk_bytes_claimed == expected_disk_bytes).then_some(())
    })
    .await;
    assert_eq!(client.list_orphans().await.unwrap().items, []);
    let freed_claim = format!("/plasmavmc/v1/addresses/{}", vm_to_delete.address.unwrap());
    assert!(fixture.cluster.store.get(&freed_claim).await.unwrap().is_none());
}

async fn check_tenant_cannot_list_orphans(fixture: &Fixture, project: &Name) {
    let project_id = fixture.cluster.iam.authorizer().project(project).unwrap().id;
    let tenant = fixture.cluster.client(
        &fixture.server,
        &fixture
            .cluster
            .user_token("ada", Role::Admin, Node::Project(project_id)),
    );
    assert_eq!(
        tenant.list_orphans().await.unwrap_err().kind(),
        Some(ErrorKind::PermissionDenied)
    );
}

/// Gives the orphaned VM's name to a new VM, and checks that invalid adoptions are refused.
async fn check_invalid_adoptions(
    fixture: &Fixture,
    vm_to_adopt: &Vm,
    attached: &HeldVolume,
    detached: &HeldVolume,
) {
    let Fixture { client, project, .. } = fixture;
    fixture.create_vm(project, "web").await;
    let id = vm_to_adopt.id.to_string();
    for (orphan, request, kind) in [
        // The VM's former name is taken.
        (&id, adopt_unchanged(), ErrorKind::AlreadyExists),
        // The project does not exist.
        (&id, adopt_into("ghost"), ErrorKind::NotFound),
        // `data` is attached to an orphaned VM.
        (
            &attached.volume_id,
            adopt_into("default"),
            ErrorKind::FailedPrecondition,
        ),
        // A detached volume needs a project.
        (&detached.volume_id, adopt_unchanged(), ErrorKind::InvalidArgument),
    ] {
        let error = client.adopt_orphan(orphan, &request).await.unwrap_err();
        assert_eq!(error.kind(), Some(kind), "{error}");
    }
}

/// Adopts the orphaned VM `web` as `old-web`, and checks that it keeps its id and address. `node_vms` are the
/// node's assignments from before the restore.
async fn check_vm_adoption(
    client: &PlasmaClient,
    project: &Name,
    agent: &SimAgent,
    vm_to_adopt: &Vm,
    node_vms: &[Assignment],
) {
    let id = vm_to_adopt.id.to_string();
    client
        .adopt_orphan(
            &id,
            &OrphanAdopt {
                name: Some("old-web".to_owned()),
                ..adopt_unchanged()
            },
        )
        .await
        .unwrap();
    let adopted = wait_until_settled(client, project, "old-web").await;
    assert_eq!(adopted.id, vm_to_adopt.id);
    assert_eq!(adopted.address, vm_to_adopt.address);

    // Undo the rename and the generation that it added. The assignment must then equal the original.
    let find = |all: &[Assignment]| all.iter().find(|vm| vm.vm_id == id).unwrap().clone();
    let assignments: Vec<_> = agent.guests().into_iter().map(|guest| guest.assignment).collect();
    let original = find(node_vms);
    let mut current = find(&assignments);
    let spec = current.spec.as_mut().unwrap();
    spec.name = "web".to_owned();
    spec.hostname = "web".to_owned();
    current.generation -= 1;
    assert_eq!(current, original, "only the name changes for the node");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_address_or_network_number_is_allocated_until_every_node_has_reported() {
    for format in [BackupFormat::Legacy, BackupFormat::Current] {
        // A private network and its VM are created after the backup, so the VM becomes an orphan. Each private
        // network has a cluster-wide number, and this first one gets the number 1.
        let (fixture, agent) = Fixture::start().await;
        let backup = fixture.backup().await;
        let project = fixture.project.clone();
        fixture.create_network(&project, "back").await;
        let orphan = fixture.create_vm_in_network(&project, "db", Some("back")).await;
        let node_vms = power_off(agent).await;

        // Until `n1` has reported, no new VM is created.
        let fixture = fixture.restore(&backup, format).await;
        let client = &fixture.client;
        assert_eq!(client.list_orphans().await.unwrap().awaited_nodes, [name("n1")]);
        let result = client
            .create_vm(&project, &VmCreate::new("new", "tiny"), None)
            .await;
        assert!(
            result
                .unwrap_err()
                .to_string()
                .contains("have not reported since")
        );

        // After the report, another project's new network must not get the number of the orphan's network.
        fixture.report_holdings("n1", &node_vms, &[]).await;
        let agent = fixture.start_agent("n1").await;
        fixture.cluster.iam.project("red").unwrap();
        fixture.create_network(&name("red"), "back").await;
        fixture
            .create_vm_in_network(&name("red"), "spy", Some("back"))
            .await;

        // The adoption creates the lost network again, and names it after its number.
        let adopted = client
            .adopt_orphan(&orphan.id.to_string(), &adopt_unchanged())
            .await
            .unwrap();
        assert_eq!(adopted.notes, ["created the network `network-1` (10.0.0.0/29)"]);
        assert_eq!(
            wait_until_settled(client, &project, "db").await.address,
            orphan.address
        );
        let nics = agent
            .guests()
            .into_iter()
            .map(|guest| guest.assignment.spec.unwrap().nic.unwrap());
        let numbers: BTreeSet<u32> = nics.map(|nic| nic.network).collect();
        let orphan_network_number = 1;
        assert_eq!(numbers.len(), 2, "each network should have its own number");
        assert!(numbers.contains(&orphan_network_number), "{numbers:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_orphan_whose_address_was_reassigned_is_stopped_and_gets_a_new_one() {
    let (fixture, agent) = Fixture::start().await;
    let backup = fixture.backup().await;
    let project = fixture.project.clone();
    let orphan_id = fixture.create_vm(&project, "late").await.id.to_string();
    let mut node_vms = power_off(agent).await;

    // The server does not wait for the report of a cordoned node. With `n1` cordoned, a new VM can therefore
    // get an address on `n2`.
    let fixture = fixture.restore(&backup, BackupFormat::Current).await;
    let cordon = NodeUpdate {
        schedulable: Some(false),
        ..NodeUpdate::default()
    };
    fixture.client.update_node(&name("n1"), &cordon).await.unwrap();
    let _other = fixture.start_agent("n2").await;
    let address = fixture.create_vm(&project, "new").await.address.unwrap();

    // Edit the report that `n1` will send, so that the orphan has the same address.
    let spec = node_vms[0].spec.as_mut().unwrap();
    spec.nic.as_mut().unwrap().address = address.to_string();

    // Make the orphan's project unknown too. The server takes the project's id from the VM's security group
    // ids, which have the form `PROJECT_ID/NAME`.
    spec.security_groups = vec![format!("{}/web", uuid::Uuid::now_v7())];

    // The late report reveals the conflict, and the node is told to stop the orphan.
    let vms_to_stop = fixture.report_holdings("n1", &node_vms, &[]).await;
    assert_eq!(vms_to_stop, std::slice::from_ref(&orphan_id));
    let listed = fixture.client.list_orphans().await.unwrap().items;
    assert!(listed[0].conflict && !listed[0].project_exists, "{listed:?}");

    // The orphan can be adopted only into an existing project, where it gets a new address.
    let error = fixture
        .client
        .adopt_orphan(&orphan_id, &adopt_unchanged())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("no longer exists"), "{error}");
    let adopted = fixture
        .client
        .adopt_orphan(&orphan_id, &adopt_into("default"))
        .await
        .unwrap();
    assert!(
        adopted.notes[0].contains("security group `web` without rules"),
        "{adopted:?}"
    );
    let vm = fixture.client.get_vm(&project, &name("late")).await.unwrap();
    assert!(vm.address.is_some_and(|new_address| new_address != address));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_catch_up_with_the_epochs_that_nodes_have_seen() {
    let (fixture, agent) = Fixture::start().await;
    let project = fixture.project.clone();
    fixture.create_vm(&project, "moved").await;
    let mut volume = fixture.create_volume("data").await;
    let backup = fixture.backup().await;
    let mut node_vms = power_off(agent).await;

    // Pretend that after the backup, the VM moved to n2 and the volume grew. The counters are arbitrary, but
    // higher than those in the backup.
    node_vms[0].epoch = 4;
    node_vms[0].generation = 9;
    node_vms[0].resets = 2;
    volume.epoch = 7;
    volume.size_bytes = 16 << 20;

    let fixture = fixture.restore(&backup, BackupFormat::Current).await;
    fixture.report_holdings("n2", &node_vms, &[]).await;
    fixture
        .report_holdings("n1", &[], std::slice::from_ref(&volume))
        .await;
    let previous_owner = fixture.start_agent("n1").await;
    let new_owner = fixture.start_agent("n2").await;
    wait_until_settled(&fixture.client, &project, "moved").await;

    // `n2` keeps the VM with its reported counters. Catching up is itself a change, so it adds one
    // generation. `n1` may only be told to delete its copy.
    let assignment = &new_owner.guests()[0].assignment;
    assert_eq!(assignment.epoch, node_vms[0].epoch);
    assert_eq!(assignment.generation, node_vms[0].generation + 1);
    assert_eq!(assignment.resets, node_vms[0].resets);
    assert!(
        previous_owner
            .guests()
            .iter()
            .all(|guest| guest.assignment.delete)
    );
    assert_eq!(fixture.client.list_orphans().await.unwrap().items, []);

    // A new attachment continues from the volume's reported epoch and size.
    let request = VmCreate {
        node_selector: serde_json::from_str(r#"{"rack": "n1"}"#).unwrap(),
        ..VmCreate::new("user", "tiny")
    };
    fixture.client.create_vm(&project, &request, None).await.unwrap();
    fixture
        .client
        .attach_volume(&project, &name("data"), "user")
        .await
        .unwrap();
    wait_for_volume_state(&fixture.client, &project, "data", VolumeState::Attached).await;
    let specs = previous_owner
        .guests()
        .into_iter()
        .filter_map(|guest| guest.assignment.spec);
    let attached: Vec<_> = specs
        .flat_map(|spec| spec.volumes)
        .map(|volume| (volume.epoch, volume.size_bytes))
        .collect();
    assert_eq!(attached, [(volume.epoch + 1, volume.size_bytes)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_guest_that_was_readdressed_after_the_backup_is_rebooted() {
    let (fixture, agent) = Fixture::start().await;
    let project = fixture.project.clone();
    for vm in ["same", "other-address", "other-mac"] {
        fixture.create_vm(&project, vm).await;
    }
    let backup = fixture.backup().await;
    let mut node_vms = power_off(agent).await;
    for vm in &mut node_vms {
        vm.generation = 9;
        let spec = vm.spec.as_mut().unwrap();
        let nic = spec.nic.as_mut().unwrap();
        match spec.name.as_str() {
            "other-address" => nic.address = "10.77.0.200".to_owned(),
            "other-mac" => nic.mac = "02:00:00:00:00:07".to_owned(),
            _ => {}
        }
    }

    let fixture = fixture.restore(&backup, BackupFormat::Current).await;
    fixture.report_holdings("n1", &node_vms, &[]).await;
    let agent = fixture.start_agent("n1").await;
    for (vm, is_rebooted, revision) in [
        ("same", false, 0),
        ("other-address", true, 0),
        ("other-mac", true, 1),
    ] {
        let id = wait_until_settled(&fixture.client, &project, vm).await.id;
        let assignment = agent.state.lock().unwrap().guests[&id.to_string()]
            .assignment
            .clone();
        assert_eq!(assignment.boot_generation > 9, is_rebooted, "{vm}");
        assert_eq!(assignment.spec.unwrap().guest_data_revision, revision, "{vm}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_reported_late_in_a_reused_epoch_is_moved_to_the_trash() {
    let (fixture, agent) = Fixture::start().await;
    let vm = fixture.create_vm(&fixture.project, "web").await;
    let backup = fixture.backup().await;
    let mut node_vms = power_off(agent).await;
    // The reported copies are in epoch 2, whereas the backup has the VM on n1 in epoch 1.
    node_vms[0].epoch += 1;

    let fixture = fixture.restore(&backup, BackupFormat::Current).await;

    // The first report moves the record to n3, as a failover would, and evicts n1 in epoch 1.
    fixture.report_holdings("n3", &node_vms, &[]).await;
    // n2 and n1 then report copies in the same epoch 2. Both are superseded, and must go to the trash.
    fixture.report_holdings("n2", &node_vms, &[]).await;
    fixture.report_holdings("n1", &node_vms, &[]).await;
    // A repeated report must not evict the VM's current node.
    fixture.report_holdings("n3", &node_vms, &[]).await;

    for node in ["n1", "n2"] {
        let eviction = fixture
            .eviction(node, &vm)
            .await
            .expect("the late copy has no eviction record");
        assert!(
            eviction["trash_item"].is_string() && eviction["epoch"] == 2,
            "{node}: {eviction}"
        );
    }
    assert_eq!(fixture.eviction("n3", &vm).await, None);
    let vm = fixture.client.get_vm(&fixture.project, &vm.name).await.unwrap();
    assert_eq!(vm.node.as_deref(), Some("n3"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_copy_is_not_added_to_a_purged_trash_item_or_to_another_nodes_item() {
    let (fixture, agent) = Fixture::start().await;
    let client = fixture.client.clone();
    let project = fixture.project.clone();
    let vm = fixture.create_vm(&project, "web").await;

    // Register n2, which will be ordered to purge its copy. The server keeps such an order only for a
    // registered node.
    power_off(fixture.start_agent("n2").await).await;
    let backup = fixture.backup().await;
    let old_node_vms = power_off(agent).await;
    let mut new_node_vms = old_node_vms.clone();
    new_node_vms[0].epoch += 1;

    let fixture = fixture.restore(&backup, BackupFormat::Current).await;

    // The VM moves to n3. The outdated copy on n2 becomes a trash item, which the user then purges.
    fixture.report_holdings("n3", &new_node_vms, &[]).await;
    fixture.report_holdings("n2", &old_node_vms, &[]).await;
    let purged_entry = fixture.superseded_entry("n2", &vm).await;
    fixture.sync_trash("n2", &[&purged_entry]).await;
    let item = client.list_trash(&project).await.unwrap().remove(0);
    client.purge_trash_item(&project, &item.id).await.unwrap();

    // n2 and n4 now report newer copies. Each must get a trash item of its own, which the purge does not
    // affect.
    for node in ["n2", "n4"] {
        fixture.report_holdings(node, &new_node_vms, &[]).await;
        let entry = fixture.superseded_entry(node, &vm).await;
        let orders = fixture.sync_trash(node, &[&entry]).await;
        assert!(
            orders.iter().all(|order| order.entry != entry),
            "{node} is ordered to purge its newer copy"
        );
    }
    let items = client.list_trash(&project).await.unwrap();
    let nodes: Vec<_> = items.into_iter().filter_map(|item| item.node).collect();
    assert_eq!(nodes, [name("n2"), name("n4")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pending_deletion_spares_what_was_restored_from_the_trash() {
    let (fixture, agent) = Fixture::start().await;
    let client = fixture.client.clone();
    let project = fixture.project.clone();
    let mut deletions = Vec::new();
    for vm in ["restored", "deleted"] {
        fixture.create_vm(&project, vm).await;
    }
    let mut volumes = [
        fixture.create_volume("restored").await,
        fixture.create_volume("deleted").await,
    ];

    // Start to delete all four. The agent defers the volume tasks and is then powered off, so the deletions
    // are still pending in the backup.
    agent.state.lock().unwrap().defers_volume_tasks = true;
    for volume in ["restored", "deleted"] {
        let deleting = client.delete_volume(&project, &name(volume)).await.unwrap();
        deletions.push(deleting.operation);
    }
    let mut node_vms = power_off(agent).await;
    for vm in ["restored", "deleted"] {
        deletions.push(client.delete_vm(&project, &name(vm)).await.unwrap().operation);
    }
    let backup = fixture.backup().await;

    // Pretend that after the backup, the VM and the volume named `restored` were deleted and then restored
    // from the trash. The node therefore reports higher counters for them than the backup has.
    node_vms[0].generation += 3;
    node_vms[0].epoch += 1;
    volumes[0].epoch += 3;

    let fixture = fixture.restore(&backup, BackupFormat::Current).await;
    fixture.report_holdings("n1", &node_vms, &volumes).await;
    let _agent = fixture.start_agent("n1").await;
    let mut states = Vec::new();
    for deletion in deletions {
        states.push(fixture.wait_for_operation(deletion).await.state);
    }
    let expected_states = [
        OperationState::Failed, // the volume `restored`
        OperationState::Done,   // the volume `deleted`
        OperationState::Failed, // the VM `restored`
        OperationState::Done,   // the VM `deleted`
    ];
    assert_eq!(states, expected_states);
    assert_eq!(
        wait_until_settled(&client, &project, "restored").await.state,
        VmState::Running
    );
    wait_for_volume_state(&client, &project, "restored", VolumeState::Available).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purging_an_old_trash_item_keeps_the_snapshots_of_its_restored_vm() {
    let (fixture, agent) = Fixture::start().await;
    let client = fixture.client.clone();
    let project = fixture.project.clone();

    // The backup has `web`, with its snapshot, in the trash. The node will report the VM as running, as if it
    // had been restored from the trash after the backup.
    let web = fixture.create_vm(&project, "web").await.name;
    let snapshot = client
        .create_vm_snapshot(&project, &web, &VmSnapshotCreate::new("s"))
        .await;
    fixture.wait_for_operation(snapshot.unwrap().operation).await;
    let restored_assignment = agent.guests().remove(0).assignment;
    let deleting = client.delete_vm(&project, &web).await.unwrap();
    fixture.wait_for_operation(deleting.operation).await;
    let item = client.list_trash(&project).await.unwrap().remove(0);
    let backup = fixture.backup().await;
    power_off(agent).await;

    let fixture = fixture.restore(&backup, BackupFormat::Current).await;

    // The user purges the trash item. No purge is ordered until the node has reported its holdings.
    client.purge_trash_item(&project, &item.id).await.unwrap();
    assert_eq!(fixture.purge_orders().await, []);

    // The report makes `web` an orphan, so the purge order spares its snapshot.
    let snapshots_to_purge = async || fixture.purge_orders().await[0].snapshot_ids.len();
    fixture.report_holdings("n1", &[restored_assignment], &[]).await;
    let _agent = fixture.start_agent("n1").await;
    assert_eq!(snapshots_to_purge().await, 0);
    let records = fixture.cluster.store.list("/plasmavmc/v1/snapshots/").await;
    assert_eq!(records.unwrap().kvs.len(), 1);

    // The snapshot is purged only once the adopted VM is gone too.
    fixture.cluster.iam.project("other").unwrap();
    client
        .adopt_orphan(&item.resource_id, &adopt_into("other"))
        .await
        .unwrap();
    assert_eq!(snapshots_to_purge().await, 0);
    client.purge_vm(&name("other"), &web).await.unwrap();
    wait_until_deleted(&client, &name("other"), "web").await;
    assert_eq!(snapshots_to_purge().await, 1);
}
