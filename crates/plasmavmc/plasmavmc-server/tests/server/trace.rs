//! API tests of dual-stack networks and packet traces.

use std::net::IpAddr;

use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::networks::NetworkConfig;
use plasmavmc_client::trace::TraceRequest;
use plasmavmc_client::types::{SecurityGroupCreate, SecurityRule, VmCreate};
use plasmavmc_core::Subnet6;

use crate::agent::{NETWORKED, SimAgent, Size};
use crate::harness::{Cluster, name, until};

const DUAL_STACK: Size = Size {
    features: &["pause", "resets", "security_groups", "networks", "ipv6"],
    ..NETWORKED
};

fn network(name: &str, subnet: &str, ipv6: &str) -> NetworkConfig {
    let mut config = NetworkConfig::default();
    config.name = name.to_owned();
    config.subnet = subnet.to_owned();
    config.ipv6_subnet = Some(ipv6.to_owned());
    config
}

/// Creates a VM and waits until it runs.
async fn vm(
    client: &PlasmaClient,
    project: &Name,
    called: &str,
    network: Option<&str>,
    groups: &[&str],
) -> IpAddr {
    let mut request = VmCreate::new(called, "tiny");
    request.network = network.map(str::to_owned);
    request.security_groups = groups.iter().map(ToString::to_string).collect();
    request.memory_bytes = 64 << 20;
    let created = client.create_vm(project, &request, None).await.unwrap();
    until("the VM runs", async || {
        let trace = client
            .trace_packet(project, &TraceRequest::new(called, "outside", "udp:53"))
            .await;
        (trace.unwrap().verdict == "allowed").then_some(())
    })
    .await;
    created.address.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dual_stack_vms_are_traced_without_revealing_other_projects() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    cluster.world.project("other").unwrap();
    let old = SimAgent::start(&cluster, "node01", vec![server.endpoint()], NETWORKED).await;
    let new = SimAgent::start(&cluster, "node02", vec![server.endpoint()], DUAL_STACK).await;
    until("the nodes register", async || {
        (client.list_nodes().await.unwrap().items.len() == 2).then_some(())
    })
    .await;

    let back = network("back", "10.0.0.0/24", "auto");
    let created = client.create_network_from(&project, &back).await.unwrap();
    assert_eq!(
        client.create_network_from(&project, &back).await.unwrap(),
        created
    );
    let subnet: Subnet6 = created.ipv6_subnet.as_deref().unwrap().parse().unwrap();
    for (ipv6, expected) in [
        ("2001:db8::/64", "not a valid IPv6 subnet"),
        ("fd00::/48", "not a valid IPv6 subnet"),
        ("fd00:ec2::/64", "is reserved"),
        (&subnet.to_string(), "network `back` already has"),
    ] {
        let refused = client
            .create_network_from(&project, &network("b", "10.1.0.0/24", ipv6))
            .await;
        let error = refused.unwrap_err().to_string();
        assert!(error.contains(expected), "{ipv6}: {error}");
    }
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
    let IpAddr::V4(web) = vm(&client, &project, "web", Some("back"), &[]).await else {
        panic!("a VM's `address` is IPv4");
    };
    vm(&client, &project, "db", Some("back"), &["db"]).await;

    // Both VMs are placed on the node that supports IPv6, which receives the groups' members in both address
    // families.
    let web6 = subnet.address_for(web).to_string();
    assert_eq!((old.guests().len(), new.guests().len()), (0, 2));
    let mut nics = new
        .guests()
        .into_iter()
        .map(|guest| guest.assignment.spec.unwrap().nic.unwrap());
    assert!(nics.any(|nic| nic.ipv6_address == web6));
    until("the node receives the IPv6 member", async || {
        let memory = new.memory.lock().unwrap();
        memory
            .firewall
            .values()
            .any(|group| group.members.contains(&web6))
            .then_some(())
    })
    .await;

    let trace = async |from: &str, to: &str, traffic: &str| {
        client
            .trace_packet(&project, &TraceRequest::new(from, to, traffic))
            .await
    };
    let allowed = trace(&web6, "db", "47").await.unwrap();
    let last = allowed.steps.last().unwrap();
    assert_eq!(
        (
            allowed.verdict.as_str(),
            last.security_group.as_deref(),
            last.rule.as_ref()
        ),
        ("allowed", Some("db"), Some(&rule))
    );
    assert_eq!(trace("web/0", "db", "tcp:443").await.unwrap().verdict, "dropped");

    // Tracing another project's address must give the same result as tracing an unused one.
    vm(&client, &project, "front", None, &[]).await;
    let theirs = vm(&client, &name("other"), "secret", None, &[]).await.to_string();
    let mut answers = Vec::new();
    for address in [theirs.as_str(), "10.77.255.0"] {
        let both = (
            trace("front", address, "tcp:22").await.unwrap(),
            trace(address, "front", "tcp:22").await.unwrap(),
        );
        assert_eq!(
            (both.0.verdict.as_str(), both.1.verdict.as_str()),
            ("unknown", "dropped")
        );
        answers.push(format!("{both:?}").replace(address, "ADDRESS"));
    }
    assert_eq!(answers[0], answers[1]);
    for (to, traffic, expected) in [
        ("secret", "tcp:22", "VM `secret` not found"),
        ("db/3", "tcp:22", "NIC `db/3` not found"),
        ("db", "tcp", "not a single packet"),
        ("db", "443", "invalid traffic"),
    ] {
        let error = trace("web", to, traffic).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{to} {traffic}: {error}");
    }
}
