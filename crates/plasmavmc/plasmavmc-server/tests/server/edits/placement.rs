//! Placement groups and node selectors of existing VMs. Each node has the label `rack=NODE`.

use hearth_service::fail_points::FailPoints;
use plasmavmc_store::records::{Replication, VmRecord};
use plasmavmc_store::{Store, keys};
use serde_json::{Value, json};

use super::{crash_at, finalize, get, play, start, wait_for};
use crate::agent::MigrationBehavior;
use crate::rest::{FULL_NODE, RestFixture};

async fn member_nodes(rest: &RestFixture, group: &str) -> Vec<Value> {
    let group = get(rest, &format!("groups/{group}")).await;
    let members = group["members"].as_array().cloned().unwrap_or_default();
    members.iter().map(|member| member["node"].clone()).collect()
}

fn store_of(rest: &RestFixture) -> Store {
    Store::new(
        rest.cluster.store.clone(),
        FailPoints::in_process(),
        rest.cluster.tasks.clone(),
    )
}

/// Records a replication that has had no run, because the simulated nodes do not replicate. Returns the VM.
async fn replicate_a_to_node1(rest: &RestFixture) -> VmRecord {
    let vms = store_of(rest).list_all::<VmRecord>(keys::VMS).await.unwrap();
    let mut vms = vms.into_iter().map(|stored| stored.value);
    let mut vm = vms.find(|vm| vm.name.as_str() == "a").unwrap();
    let interval_s = 60;
    vm.disks.replication = Some(Replication::new("node1".parse().unwrap(), interval_s).into());
    let key = keys::vm(vm.project_id, vm.id);
    rest.cluster.store.put(key, json!(vm).to_string()).await.unwrap();
    vm
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_moves_only_if_its_node_breaks_a_new_constraint() {
    let mut rest = start().await;
    let script = r#"
        200 POST groups {"name": "strict", "rule": "apart", "strict": true}
        200 POST groups {"name": "soft", "rule": "apart"}
        202 POST vms {"name": "a", "image": "tiny"}
        202 POST vms {"name": "b", "image": "tiny"}
        202 POST vms {"name": "c", "image": "tiny", "start": false}
        404 PATCH vms/a {"groups": ["ghost"]} => placement group `ghost` not found
        400 PATCH vms/a {"node_selector": {"no spaces": "x"}} => invalid `node_selector`
        202 PATCH vms/a {"groups": ["strict", "soft"], "node_selector": {"rack": "node0"}}
        412 PATCH vms/b {"groups": ["strict"], "vcpus": 2} => breaks the rule of placement group `strict`, but there is no other node
        412 PATCH vms/b {"node_selector": {"rack": "node1"}} => lacks the label rack=node1
        202 PATCH vms/b {"groups": ["soft"]}
        412 PATCH groups/soft {"strict": true} => would break the strict rule
        200 PATCH groups/soft {"rule": "together", "strict": true}
        200 PATCH groups/soft {"rule": "apart", "strict": false}
        200 GET vms/b"#;
    let unchanged = play(&rest, script).await;
    assert_eq!(unchanged["groups"], json!(["soft"]));
    assert_eq!(unchanged["vcpus"], 1);
    assert_eq!(member_nodes(&rest, "soft").await, ["node0", "node0"]);

    // The operation in the response ends when the running VM has moved.
    rest.add_node(FULL_NODE).await;
    play(&rest, r#"202 PATCH vms/b {"groups": ["strict"], "vcpus": 2}"#).await;
    let moved = get(&rest, "vms/b").await;
    assert_eq!(moved["node"], "node1");
    assert_eq!(moved["vcpus"], 2);
    assert_eq!(member_nodes(&rest, "strict").await, ["node0", "node1"]);
    assert_eq!(member_nodes(&rest, "soft").await, ["node0"]);

    // A soft group moves a VM if that helps. The node selector moves it back.
    play(&rest, r#"202 PATCH vms/c {"groups": ["soft"]}"#).await;
    assert_eq!(get(&rest, "vms/c").await["node"], "node1");
    play(
        &rest,
        r#"412 PATCH vms/c {"groups": ["strict"]} => anti-affinity group strict"#,
    )
    .await;
    let line = r#"202 PATCH vms/c {"node_selector": {"rack": "node0"}}"#;
    let (rest, _) = crash_at(rest, "change.written", line).await;
    wait_for(&rest, "vms/c", "/node", json!("node0")).await;

    let script = r#"
        202 PATCH vms/a {"groups": [], "node_selector": {}}
        202 PATCH vms/b {"groups": []}
        204 DELETE groups/strict"#;
    play(&rest, script).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_has_labels_once_the_cluster_is_finalized() {
    let rest = RestFixture::start().await;
    let script = r#"
        412 POST groups {"name": "db", "rule": "apart", "labels": {"env": "prod"}} => labels on
        200 POST groups {"name": "db", "rule": "apart", "strict": true}
        200 PATCH groups/db {"strict": false}
        412 PATCH groups/db {"labels": {"env": "prod"}} => labels on"#;
    play(&rest, script).await;
    finalize(&rest).await;
    let script = r#"
        200 PATCH groups/db {"labels": {"env": "prod", "tier": "db"}}
        202 POST vms {"name": "a", "image": "tiny", "groups": ["db"]}
        200 PATCH groups/db {"labels": {"env": null}}"#;
    let group = play(&rest, script).await;
    assert_eq!(group["labels"], json!({"tier": "db"}));
    assert_eq!(group["strict"], false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_waits_to_join_a_strict_group_whose_members_are_still_moving() {
    let mut rest = start().await;
    rest.add_node(FULL_NODE).await;
    let script = r#"
        200 POST groups {"name": "app", "rule": "together", "strict": true}
        202 POST vms {"name": "a", "image": "tiny", "groups": ["app"], "node_selector": {"rack": "node0"}}
        202 POST vms {"name": "b", "image": "tiny", "node_selector": {"rack": "node1"}}
        202 POST vms {"name": "c", "image": "tiny", "node_selector": {"rack": "node0"}}"#;
    play(&rest, script).await;
    for node in &rest.nodes {
        node.state.lock().unwrap().migration_behavior = MigrationBehavior::Stall;
    }
    let join = r#"{"groups": ["app"], "node_selector": {}}"#;
    rest.send(&format!("202 PATCH vms/b {join}")).await.unwrap();
    let refusal = rest.send(&format!("503 PATCH vms/c {join}")).await.unwrap();
    assert!(refusal.to_string().contains("on several nodes"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_selector_must_allow_the_failover_to_a_replica() {
    let mut rest = start().await;
    rest.add_node(FULL_NODE).await;
    let script = r#"
        202 POST vms {"name": "a", "image": "tiny", "node_selector": {"rack": "node0"}}
        202 PATCH vms/a {"node_selector": {}}"#;
    play(&rest, script).await;
    replicate_a_to_node1(&rest).await;

    let script = r#"
        412 PATCH vms/a {"node_selector": {"rack": "node0"}} => its node node1 lacks the label rack=node0
        412 PATCH vms/a {"node_selector": {"rack": "node1"}} => its node node0 lacks the label rack=node1"#;
    play(&rest, script).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_prefers_the_replica_and_takes_a_bandwidth_limit() {
    let mut rest = start().await;
    play(&rest, r#"202 POST vms {"name": "a", "image": "tiny"}"#).await;
    let refusal = rest
        .send(r#"400 POST vms/a/migrate {"bytes_per_second": 16777215}"#)
        .await
        .unwrap();
    assert!(refusal.to_string().contains("too low"), "{refusal}");
    // node1 has a VM, so the scheduler would choose the empty node2.
    rest.add_node(FULL_NODE).await;
    play(
        &rest,
        r#"202 POST vms {"name": "b", "image": "tiny", "node_selector": {"rack": "node1"}}"#,
    )
    .await;
    rest.add_node(FULL_NODE).await;
    for node in &rest.nodes {
        node.state.lock().unwrap().migration_behavior = MigrationBehavior::Stall;
    }
    let vm = replicate_a_to_node1(&rest).await;

    rest.send(r#"202 POST vms/a/migrate {"bytes_per_second": 16777216}"#)
        .await
        .unwrap();
    let stored = store_of(&rest).vm(vm.project_id, vm.id).await.unwrap().unwrap();
    let migration = stored.record.value.migration.unwrap();
    assert_eq!(migration.to.as_str(), "node1");
    assert_eq!(migration.max_bytes_per_second, Some(16 << 20));
    assert!(migration.reversed_replica.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_copy_beside_the_replica_needs_room_for_the_volumes() {
    let mut rest = start().await;
    // Each node has room for one of these disks.
    let disks = json!([{"size_bytes": 60_u64 << 30}]);
    let create =
        |name| format!(r#"202 POST vms {{"name": "{name}", "image": "tiny", "data_disks": {disks}}}"#);
    play(&rest, &create("a")).await;
    rest.add_node(FULL_NODE).await;
    play(&rest, &create("b")).await;
    replicate_a_to_node1(&rest).await;
    let refusal = rest
        .send(r#"429 POST vms/a/migrate {"to": "node1"}"#)
        .await
        .unwrap();
    assert!(refusal.to_string().contains("disk"), "{refusal}");
}
