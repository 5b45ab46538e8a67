//! Huge pages and pinned vCPUs: who may have them, and where such a VM is placed.

use super::{finalize, get, play};
use crate::agent::NodeProfile;
use crate::harness::Cluster;
use crate::rest::{FULL_NODE, RestFixture};

/// Restarts the server with the projects that may have dedicated resources.
async fn allow(mut rest: RestFixture, project: &str) -> RestFixture {
    let mut config = Cluster::default_config();
    config.dedicated_resource_projects = vec![project.to_owned()];
    rest.server = rest.cluster.replace_server(rest.server, "vmc-1", config).await;
    rest.reconnect();
    rest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_listed_projects_get_them_and_only_on_nodes_that_have_them() {
    let rest = RestFixture::start().await;
    let create = r#"POST vms {"name": "db", "image": "tiny", "settings": {"huge_pages": "2MiB", "pinned_cpus": true}}"#;
    play(&rest, &format!("412 {create} => --finalize")).await;
    finalize(&rest).await;
    let script = format!(
        r#"403 {create} => project `default` may not use
        202 POST vms {{"name": "web", "image": "tiny"}}
        403 PATCH vms/web {{"settings": {{"pinned_cpus": true}}}} => may not use
        403 PATCH vms/web {{"settings": {{"huge_pages": "2MiB"}}}} => may not use"#
    );
    play(&rest, &script).await;

    let mut rest = allow(rest, "default").await;
    let script = r#"
        400 PATCH vms/web {"memory_bytes": 536870912, "settings": {"huge_pages": "1GiB"}} => not a whole number of huge pages
        400 PATCH vms/web {"settings": {"pinned_cpus": true, "max_vcpus": 4}} => cannot get more by hot-plug
        412 PATCH vms/web {"settings": {"pinned_cpus": true}} => lacks the feature `pinned-cpus`"#;
    play(&rest, script).await;
    let features = &[
        "vm_update",
        "snapshots",
        "new_host",
        "host:huge-pages-2m",
        "host:pinned-cpus",
    ];
    rest.add_node(NodeProfile {
        features,
        ..FULL_NODE
    })
    .await;
    rest.run(&format!("202 {create}")).await;
    assert_eq!(get(&rest, "vms/db").await["node"], "node1");

    // The project keeps what it has, but gets no more.
    let rest = allow(rest, "other").await;
    let script = r#"
        403 PATCH vms/db {"vcpus": 2} => may not use
        403 PATCH vms/db {"memory_bytes": 2147483648} => may not use
        403 POST vms/db/clone {"name": "copy"} => may not use
        202 PATCH vms/db {"description": "still pinned"}"#;
    play(&rest, script).await;
}
