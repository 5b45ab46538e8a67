//! Tests of the individual checks that protect disks from being lost. They write records directly and call
//! `Store`. Only the tests in `requests` run a server.
//!
//! This module has the fixture and the default records. A `changes` argument is a JSON object whose fields
//! replace those of the default record.

mod admission;
mod compares;
mod copies;
mod holdings;
mod requests;
mod restores;
mod sweep;
mod trash;
mod trash_reports;

use hearth_service::fail_points::FailPoints;
use hearth_types::{ImageId, Name, ProjectId, VmId, VolumeId};
use plasmavmc_client::guard;
use plasmavmc_core::{StorageClass, Volume};
use plasmavmc_store::db::codec::Record;
use plasmavmc_store::node::{NodeSnapshot, empty_alloc_record};
use plasmavmc_store::records::{VmRecord, VolumeRecord, assignment_of};
use plasmavmc_store::recovery::orphan::{OrphanVm, OrphanVolume, vm_key, volume_key};
use plasmavmc_store::trash::TrashRecord;
use plasmavmc_store::{Store, Stored, WriteSet, encode, keys};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::harness::{Cluster, name};

const PROJECT: ProjectId = ProjectId::from_uuid(Uuid::from_u128(1));
const OTHER_PROJECT: ProjectId = ProjectId::from_uuid(Uuid::from_u128(9));
const VM: VmId = VmId::from_uuid(Uuid::from_u128(2));
const VOLUME: VolumeId = VolumeId::from_uuid(Uuid::from_u128(3));
const IMAGE: ImageId = ImageId::from_uuid(Uuid::from_u128(4));
/// The key that stands for the leader's election key. A test deletes it to depose the leader.
const LEADER: &str = "/plasmavmc/test-leader";
const MIB: u64 = 1 << 20;

/// The node that hosts the VM. It has lost its session and its fencing lease.
fn lost_node() -> Name {
    name("lost")
}

/// A node with a session and a lease.
fn healthy_node() -> Name {
    name("healthy")
}

fn leader_guard() -> chainfire_client::Compare {
    chainfire_client::Compare::exists(LEADER)
}

/// Deserializes `base` after overriding its fields with those in `changes`.
fn record<T: DeserializeOwned>(mut base: Value, changes: &Value) -> T {
    for (field, value) in changes.as_object().unwrap() {
        base[field] = value.clone();
    }
    serde_json::from_value(base).unwrap()
}

/// A highly available VM on the lost node, with a local root disk.
fn vm(changes: &Value) -> VmRecord {
    let base = json!({
        "id": VM, "project_id": PROJECT, "project": "default", "name": "web", "labels": {}, "ssh_keys": [], "user_data": "",
        "image": {"id": IMAGE, "name": "tiny", "sha256": "00", "size_bytes": 1, "format": "raw"},
        "resources": {"vcpus": 1, "memory_bytes": MIB, "disk_bytes": MIB}, "hypervisor": "kvm", "ha": true,
        "desired": "running", "forced": false, "stop_timeout_s": 1, "generation": 5, "created_at_ms": 0,
        "placed": {"node": lost_node(), "epoch": 3, "network_mode": "routed", "address": "10.77.0.2"},
    });
    record(base, changes)
}

/// A fully created volume that no VM or node has open. If it is local, it is stored on the lost node.
fn volume(class: StorageClass) -> VolumeRecord {
    let mut state = Volume::new(class, lost_node().as_str(), MIB).freed();
    state.provisioned = true;
    state.observed_bytes = MIB;
    let base = json!({
        "version": 1, "id": VOLUME, "project_id": PROJECT, "project": "default", "name": "data", "created_at_ms": 0,
    });
    record(base, &json!({"volume": state}))
}

fn attached_volume(class: StorageClass) -> VolumeRecord {
    let mut record = volume(class);
    record.volume = record.volume.attach(VM, lost_node().as_str()).unwrap();
    record
}

/// A trash item, created at time 0, that holds the VM's root disk on the lost node.
fn trash_item(changes: &Value) -> TrashRecord {
    let base = json!({
        "version": 1, "id": Uuid::from_u128(5), "project_id": PROJECT, "reason": "deleted", "state": "kept",
        "created_at_ms": 0, "vm": vm(&json!({})), "volumes": [],
        "parts": [{"disk": VM.as_uuid(), "class": "local", "node": lost_node(), "used_bytes": 0}],
    });
    record(base, changes)
}

/// Test fixture that reads and writes records in Chainfire directly.
struct StoreFixture {
    store: Store,
    cluster: Cluster,
}

impl StoreFixture {
    async fn start() -> Self {
        let cluster = Cluster::start().await;
        let store = Store::new(
            cluster.store.clone(),
            FailPoints::in_process(),
            cluster.tasks.clone(),
        );
        Self { store, cluster }
    }

    /// Deletes all records, then recreates the cluster record, the two nodes and the leader's key.
    async fn reset(&self) {
        self.write(vec![chainfire_client::Op::delete_prefix("/plasmavmc/")])
            .await;
        self.store.cluster_record().await.unwrap();
        let mut keys_and_values = vec![
            (LEADER.to_owned(), json!({})),
            (keys::session(&healthy_node()), json!({})),
            (guard::lease_key(healthy_node().as_str()), json!({})),
        ];
        for node in [lost_node(), healthy_node()] {
            let info = json!({
                "version": 1, "capacity": {"vcpus": 8, "memory_bytes": 64 * MIB, "disk_bytes": 64 * MIB}, "labels": {},
                "network_mode": "routed", "accelerator": "tcg", "accelerator_reason": "", "agent_version": "", "boot_id": "",
                "schedulable": true, "features": ["trash", "volumes"], "storage_classes": ["local", "shared"],
            });
            // The guard is the node's fencing agent.
            let guard_record = json!({"version": 1, "node": node, "boot_id": "", "incarnation": ""});
            keys_and_values.push((keys::node_info(&node), info));
            keys_and_values.push((keys::node_alloc(&node), json!(empty_alloc_record())));
            keys_and_values.push((guard::record_key(node.as_str()), guard_record));
        }
        let puts = keys_and_values
            .iter()
            .map(|(key, value)| chainfire_client::Op::put(key, value.to_string()));
        self.write(puts.collect()).await;
    }

    async fn write(&self, writes: Vec<chainfire_client::Op>) {
        assert!(
            self.commit(WriteSet {
                guards: Vec::new(),
                writes
            })
            .await
        );
    }

    async fn commit(&self, change: WriteSet) -> bool {
        self.store.commit("a test", change).await.unwrap()
    }

    async fn put(&self, key: &str, record: &impl Record) {
        self.write(vec![encode(key, record).unwrap()]).await;
    }

    async fn put_vm(&self, vm: &VmRecord) {
        self.put(&keys::vm(PROJECT, VM), vm).await;
        self.put(&keys::assign(&vm.placement.node, VM), &assignment_of(vm))
            .await;
    }

    async fn put_volume(&self, volume: &VolumeRecord) {
        self.put(&keys::volume(PROJECT, VOLUME), volume).await;
    }

    /// Stores the VM, modified by `changes`, together with an attached volume.
    async fn put_vm_with_volume(&self, class: StorageClass, changes: &Value) {
        let volume = attached_volume(class);
        let mut vm = vm(changes);
        vm.volumes.push(volume.new_attachment(1));
        self.put_vm(&vm).await;
        self.put_volume(&volume).await;
    }

    /// Stores the VM as an orphan, which is a VM that a node has but that belongs to no project.
    async fn put_orphan_vm(&self, vm: VmRecord) {
        let orphan = OrphanVm {
            version: 1,
            vm,
            conflict: false,
        };
        self.put(&vm_key(VM), &orphan).await;
    }

    /// Stores the volume as an orphan that the lost node has reported.
    async fn put_orphan_volume(&self, class: StorageClass) {
        let orphan = OrphanVolume {
            version: 1,
            id: VOLUME,
            class,
            pool: None,
            node: lost_node(),
            size_bytes: MIB,
            epoch: 1,
        };
        self.put(&volume_key(VOLUME), &orphan).await;
    }

    async fn put_text(&self, key: &str, text: &str) {
        self.store.client().put(key, text).await.unwrap();
    }

    async fn has_key(&self, key: &str) -> bool {
        self.store.client().get(key).await.unwrap().is_some()
    }

    /// Marks the records as restored from a backup of Chainfire, with no node having reported since.
    async fn restore_cluster(&self) {
        let mut info = json!(self.store.cluster_record().await.unwrap());
        // The server detects a restore by a recorded cluster id that differs from the store's own.
        info["chainfire"] = json!(1);
        self.put_text("/plasmavmc/v1/cluster/info", &info.to_string())
            .await;
    }

    async fn vm(&self) -> Stored<VmRecord> {
        self.store.get(&keys::vm(PROJECT, VM)).await.unwrap().unwrap()
    }

    async fn volume(&self) -> Stored<VolumeRecord> {
        self.store.volume(PROJECT, VOLUME).await.unwrap().unwrap()
    }

    async fn node(&self, name: &Name) -> NodeSnapshot {
        self.store.node(name).await.unwrap().unwrap()
    }
}
