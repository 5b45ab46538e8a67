//! Tests of private networks: projects may use the same subnet, addresses are unique within a network, and a
//! network that has VMs cannot be deleted.

use std::collections::BTreeSet;

use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{NetworkCreate, VmCreate};

use crate::agent::{NETWORKED, SMALL, SimAgent};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::wait_until_deleted;
use crate::migration::wait_for_nodes;

/// Five of the eight addresses in a /29 are available to VMs, so this many fill the network `back`.
const VMS_PER_NETWORK: usize = 5;

fn network_request(name: &str, subnet: &str) -> NetworkCreate {
    NetworkCreate {
        name: name.to_owned(),
        subnet: subnet.to_owned(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_projects_can_use_the_same_subnet() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    cluster.iam.project("other").unwrap();
    let hubs = vec![server.endpoint()];
    let old_agent = SimAgent::start(&cluster, "node01", hubs.clone(), SMALL).await;
    let new_agent = SimAgent::start(&cluster, "node02", hubs, NETWORKED).await;
    wait_for_nodes(&client, 2).await;

    // Both projects fill a network with the same subnet, and so get the same addresses.
    let mut addresses = Vec::new();
    for project in ["default", "other"] {
        let project = name(project);
        client
            .create_network(&project, &network_request("back", "10.0.0.0/29"))
            .await
            .unwrap();
        for vm in 0..VMS_PER_NETWORK {
            let mut request = VmCreate::new(format!("vm{vm}"), "tiny");
            request.network = Some("back".to_owned());
            request.memory_bytes = 64 << 20;
            let created = client.create_vm(&project, &request, None).await.unwrap();
            addresses.push(created.address.unwrap());
        }
    }
    let (default_addresses, other_addresses) = addresses.split_at(VMS_PER_NETWORK);
    let to_set = |half: &[std::net::IpAddr]| half.iter().copied().collect::<BTreeSet<_>>();
    assert_eq!(to_set(default_addresses).len(), VMS_PER_NETWORK);
    assert_eq!(to_set(default_addresses), to_set(other_addresses));

    // All VMs are placed on the node that can isolate networks. Each NIC carries its network's number, which
    // is unique in the cluster.
    assert_eq!(old_agent.guests().len(), 0);
    wait_until("the node has all VMs", async || {
        (new_agent.guests().len() == 2 * VMS_PER_NETWORK).then_some(())
    })
    .await;
    let mut network_numbers = BTreeSet::new();
    for guest in new_agent.guests() {
        let nic = guest.assignment.spec.unwrap().nic.unwrap();
        assert_eq!(nic.gateway.as_str(), "10.0.0.1");
        assert_eq!(nic.prefix_length, 29);
        network_numbers.insert(nic.network);
    }
    assert_eq!(network_numbers, BTreeSet::from([1, 2]));

    check_invalid_requests(&client, &project).await;
    delete_vms_and_networks(&client).await;
    assert_eq!(cluster.vm_keys().await, Vec::<String>::new());
}

/// Checks the errors of invalid requests in a project whose network `back` is full.
async fn check_invalid_requests(client: &PlasmaClient, project: &Name) {
    let mut errors = Vec::new();
    for network in ["back", "ghost"] {
        let mut sixth = VmCreate::new("sixth", "tiny");
        sixth.network = Some(network.to_owned());
        let result = client.create_vm(project, &sixth, None).await;
        errors.push(result.unwrap_err().to_string());
    }
    for (flaw, network_name, subnet) in [
        ("upper-case name", "X", "10.1.0.0/24"),
        ("subnet too small", "a", "10.1.0.0/30"),
        ("host bits set", "a", "10.1.0.1/24"),
        ("reserved range", "a", "10.77.3.0/24"),
        ("overlaps `back`", "a", "10.0.0.0/24"),
        ("name in use", "back", "10.1.0.0/24"),
    ] {
        let request = network_request(network_name, subnet);
        let result = client.create_network(project, &request).await;
        errors.push(result.expect_err(flaw).to_string());
    }
    let result = client.delete_network(project, &name("back")).await;
    errors.push(result.unwrap_err().to_string());
    expect_test::expect![[r#"
        no free address is left in 10.0.0.0/29; delete unused VMs or configure a larger network
        network `ghost` not found in project `default`; list networks with `hearth network list` and `hearth bridge list`, or create one with `hearth network create`
        the name `X` has the character `X`; use a-z, 0-9 and -
        `10.1.0.0/30` is not a valid subnet; use an IPv4 subnet from /16 to /29, such as 10.0.0.0/24
        `10.1.0.1/24` is not a valid subnet; use an IPv4 subnet from /16 to /29, such as 10.0.0.0/24
        10.77.3.0/24 overlaps the reserved range 10.77.0.0/16; choose another subnet; it may overlap the networks of other projects
        10.0.0.0/24 overlaps network `back` (10.0.0.0/29); choose another subnet
        network `back` already exists with subnet 10.0.0.0/29; choose another name
        network `back` still has 5 VMs; move them to another network or delete them first; `hearth network show back` lists them
    "#]].assert_eq(&(errors.join("\n") + "\n"));
}

async fn delete_vms_and_networks(client: &PlasmaClient) {
    for project in ["default", "other"] {
        let project = name(project);
        for vm in 0..VMS_PER_NETWORK {
            client
                .delete_vm(&project, &name(&format!("vm{vm}")))
                .await
                .unwrap();
        }
        for vm in 0..VMS_PER_NETWORK {
            wait_until_deleted(client, &project, &format!("vm{vm}")).await;
        }
        client.delete_network(&project, &name("back")).await.unwrap();
    }
}
