//! API tests of dual-stack networks and packet traces.
//!
//! A packet trace evaluates the routes and security groups for one packet, without sending it.

use std::net::IpAddr;

use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::networks::NetworkConfig;
use plasmavmc_client::trace::TraceRequest;
use plasmavmc_client::types::{SecurityGroupCreate, SecurityRule, VmCreate};
use plasmavmc_core::Subnet6;

use crate::agent::{NETWORKED, NodeProfile, SimAgent};
use crate::harness::{Cluster, name, wait_until};
use crate::migration::wait_for_nodes;

const DUAL_STACK: NodeProfile = NodeProfile {
    features: &["pause", "resets", "security_groups", "networks", "ipv6"],
    ..NETWORKED
};

fn dual_stack_network(name: &str, subnet: &str, ipv6: &str) -> NetworkConfig {
    let mut config = NetworkConfig::default();
    config.name = name.to_owned();
    config.subnet = subnet.to_owned();
    config.ipv6_subnet = Some(ipv6.to_owned());
    config
}

/// Creates a VM, waits until a trace shows that it can send packets, and returns its address.
async fn create_running_vm(
    client: &PlasmaClient,
    project: &Name,
    vm_name: &str,
    network: Option<&str>,
    groups: &[&str],
) -> IpAddr {
    let mut request = VmCreate::new(vm_name, "tiny");
    request.network = network.map(str::to_owned);
    request.security_groups = groups.iter().map(ToString::to_string).collect();
    request.memory_bytes = 64 << 20;
    let created = client.create_vm(project, &request, None).await.unwrap();
    wait_until("the VM runs", async || {
        let trace = client
            .trace_packet(project, &TraceRequest::new(vm_name, "outside", "udp:53"))
            .await;
        (trace.unwrap().verdict == "allowed").then_some(())
    })
    .await;
    created.address.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dual_stack_vms_are_traced_without_revealing_other_projects() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    cluster.iam.project("other").unwrap();
    let ipv4_agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], NETWORKED).await;
    let dual_stack_agent = SimAgent::start(&cluster, "node02", vec![server.endpoint()], DUAL_STACK).await;
    wait_for_nodes(&client, 2).await;

    // Create a network with a generated IPv6 subnet. Repeating the request returns the same network.
    let back = dual_stack_network("back", "10.0.0.0/24", "auto");
    let created = client.create_network_from(&project, &back).await.unwrap();
    assert_eq!(
        client.create_network_from(&project, &back).await.unwrap(),
        created
    );
    let subnet: Subnet6 = created.ipv6_subnet.as_deref().unwrap().parse().unwrap();
    check_invalid_ipv6_subnets(&client, &project, &subnet).await;

    // `db` admits only GRE from the group `default`, which `web` joins because it names no group.
    let rule = SecurityRule {
        direction: "ingress".to_owned(),
        traffic: "gre".to_owned(),
        peer: "default".to_owned(),
    };
    let group = SecurityGroupCreate {
        name: "db".to_owned(),
        rules: vec![rule.clone()],
        closed_egress: false,
    };
    client.create_security_group(&project, &group).await.unwrap();
    let web_address = create_running_vm(&client, &project, "web", Some("back"), &[]).await;
    let IpAddr::V4(web_ipv4) = web_address else {
        panic!("a VM's `address` is IPv4");
    };
    create_running_vm(&client, &project, "db", Some("back"), &["db"]).await;

    // Both VMs are placed on the node that supports IPv6, which receives the groups' members in both address
    // families.
    let web_ipv6 = subnet.address_for(web_ipv4).to_string();
    assert_eq!(ipv4_agent.guests().len(), 0);
    assert_eq!(dual_stack_agent.guests().len(), 2);
    let mut nics = dual_stack_agent
        .guests()
        .into_iter()
        .map(|guest| guest.assignment.spec.unwrap().nic.unwrap());
    assert!(nics.any(|nic| nic.ipv6_address == web_ipv6));
    wait_until("the node receives the IPv6 member", async || {
        let agent_state = dual_stack_agent.state.lock().unwrap();
        agent_state
            .firewall
            .values()
            .any(|group| group.members.contains(&web_ipv6))
            .then_some(())
    })
    .await;

    // GRE from the IPv6 address of `web` is allowed, and the trace names the rule. Other traffic is dropped.
    let gre_protocol_number = "47";
    let gre_packet = TraceRequest::new(web_ipv6.as_str(), "db", gre_protocol_number);
    let allowed = client.trace_packet(&project, &gre_packet).await.unwrap();
    let last_step = allowed.steps.last().unwrap();
    assert_eq!(allowed.verdict.as_str(), "allowed");
    assert_eq!(last_step.security_group.as_deref(), Some("db"));
    assert_eq!(last_step.rule.as_ref(), Some(&rule));
    // `web/0` is the first NIC of `web`.
    let https_packet = TraceRequest::new("web/0", "db", "tcp:443");
    let dropped = client.trace_packet(&project, &https_packet).await.unwrap();
    assert_eq!(dropped.verdict, "dropped");

    check_other_projects_stay_hidden(&client, &project).await;
    check_invalid_traces(&client, &project).await;
}

async fn check_invalid_ipv6_subnets(client: &PlasmaClient, project: &Name, subnet: &Subnet6) {
    for (ipv6, expected) in [
        ("2001:db8::/64", "not a valid IPv6 subnet"),
        ("fd00::/48", "not a valid IPv6 subnet"),
        ("fd00:ec2::/64", "is reserved"),
        (&subnet.to_string(), "network `back` already has"),
    ] {
        let result = client
            .create_network_from(project, &dual_stack_network("b", "10.1.0.0/24", ipv6))
            .await;
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{ipv6}: {error}");
    }
}

/// Tracing another project's address must give the same result as tracing an unused one.
async fn check_other_projects_stay_hidden(client: &PlasmaClient, project: &Name) {
    create_running_vm(client, project, "front", None, &[]).await;
    let foreign_address = create_running_vm(client, &name("other"), "secret", None, &[])
        .await
        .to_string();
    let trace = async |from: &str, to: &str, traffic: &str| {
        client
            .trace_packet(project, &TraceRequest::new(from, to, traffic))
            .await
    };
    let unused_address = "10.77.255.0";
    let mut results = Vec::new();
    for address in [foreign_address.as_str(), unused_address] {
        let outbound = trace("front", address, "tcp:22").await.unwrap();
        let inbound = trace(address, "front", "tcp:22").await.unwrap();
        assert_eq!(outbound.verdict, "unknown");
        assert_eq!(inbound.verdict, "dropped");
        results.push(format!("{outbound:?} {inbound:?}").replace(address, "ADDRESS"));
    }
    assert_eq!(results[0], results[1]);
}

/// Expects the VM `secret` in another project, and `db` with a single NIC.
async fn check_invalid_traces(client: &PlasmaClient, project: &Name) {
    for (to, traffic, expected) in [
        ("secret", "tcp:22", "VM `secret` not found"),
        ("db/3", "tcp:22", "NIC `db/3` not found"),
        ("db", "tcp", "not a single packet"),
        ("db", "443", "invalid traffic"),
    ] {
        let request = TraceRequest::new("web", to, traffic);
        let error = client
            .trace_packet(project, &request)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{to} {traffic}: {error}");
    }
}
