//! Tests of security groups: their distribution to nodes, request validation, and the race between deleting a
//! group and creating a VM in it.

use std::collections::BTreeSet;

use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{
    SecurityGroupCreate, SecurityRule, SecurityRulesChange, Vm, VmCreate, VmSecurityGroups,
};

use crate::agent::{SMALL, SimAgent, WITH_SECURITY_GROUPS};
use crate::harness::{Cluster, name, wait_until};
use crate::migration::wait_for_nodes;

/// Parses a rule of the form `DIRECTION TRAFFIC PEER`, such as `ingress tcp:80 web`.
fn rule(text: &str) -> SecurityRule {
    let [direction, traffic, peer] = text.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{text}");
    };
    SecurityRule {
        direction: direction.to_owned(),
        traffic: traffic.to_owned(),
        peer: peer.to_owned(),
    }
}

fn group(name: &str, rules: &[&str]) -> SecurityGroupCreate {
    SecurityGroupCreate {
        name: name.to_owned(),
        rules: rules.iter().map(|text| rule(text)).collect(),
        closed_egress: false,
    }
}

/// Returns the name in a security group's id, which has the form `PROJECT_ID/NAME`.
fn name_in_group_id(id: &str) -> Option<&str> {
    id.split_once('/').map(|(_project_id, name)| name)
}

/// Formats the security groups that a node has received, one on each line, as
/// `GROUP admits TRAFFIC from PEER, ...; members: VM ...`. Only members that are among `vms` are listed.
fn format_firewall(agent: &SimAgent, vms: &[&Vm]) -> String {
    let agent_state = agent.state.lock().unwrap();
    let mut text = String::new();
    for group in agent_state.firewall.values() {
        let name = name_in_group_id(&group.id).unwrap();
        let mut ingress = Vec::new();
        for rule in &group.ingress {
            // A rule's peer is a group or a network. A rule with neither matches anyone.
            let peer = name_in_group_id(&rule.group).unwrap_or(rule.network.as_str());
            let peer = if peer.is_empty() { "anyone" } else { peer };
            let negation = if rule.outside { "not " } else { "" };
            // An empty protocol matches all protocols, and port 0 matches all ports.
            let traffic = match (rule.protocol.as_str(), rule.first_port) {
                ("", 0) => "everything".to_owned(),
                (protocol, 0) => protocol.to_owned(),
                (protocol, port) => format!("{protocol}:{port}"),
            };
            ingress.push(format!("{traffic} from {negation}{peer}"));
        }
        let members: Vec<_> = vms
            .iter()
            .filter(|vm| group.members.contains(&vm.address.unwrap().to_string()))
            .map(|vm| vm.name.to_string())
            .collect();
        text += &format!(
            "{name} admits {}; members: {}\n",
            ingress.join(", "),
            members.join(" ")
        );
    }
    text
}

async fn wait_for_firewall(agent: &SimAgent, vms: &[&Vm], expected: &str) {
    let description = format!("the firewall of {} is\n{expected}", agent.node);
    wait_until(&description, async || {
        (format_firewall(agent, vms) == expected).then_some(())
    })
    .await;
}

/// Creates a VM that is pinned to `node`. A simulated node's `rack` label is its name.
async fn create_vm_on(
    client: &PlasmaClient,
    project: &str,
    node: &SimAgent,
    vm: &str,
    groups: &[&str],
) -> Vm {
    let mut request = VmCreate::new(vm, "tiny");
    request.security_groups = groups.iter().map(ToString::to_string).collect();
    request.node_selector = std::collections::BTreeMap::from([("rack".to_owned(), node.node.clone())])
        .try_into()
        .unwrap();
    client.create_vm(&name(project), &request, None).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_receive_only_the_groups_that_affect_their_vms() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    cluster.iam.project("other").unwrap();
    let hubs = vec![server.endpoint()];
    let agent1 = SimAgent::start(&cluster, "node01", hubs.clone(), WITH_SECURITY_GROUPS).await;
    let agent2 = SimAgent::start(&cluster, "node02", hubs.clone(), WITH_SECURITY_GROUPS).await;
    wait_for_nodes(&client, 2).await;

    // A VM that names no group joins the `default` group of its own project. That group admits its members
    // and everything outside the cluster's VM network, 10.77.0.0/16.
    let ann = create_vm_on(&client, "default", &agent1, "ann", &[]).await;
    let bob = create_vm_on(&client, "default", &agent2, "bob", &[]).await;
    let eve = create_vm_on(&client, "other", &agent2, "eve", &[]).await;
    assert_eq!(ann.security_groups, ["default"]);
    let vms = [&ann, &bob, &eve];
    wait_for_firewall(
        &agent1,
        &vms,
        "default admits everything from not 10.77.0.0/16, everything from default; members: ann bob\n",
    )
    .await;
    let mut default_groups = [
        "default admits everything from not 10.77.0.0/16, everything from default; members: ann bob\n",
        "default admits everything from not 10.77.0.0/16, everything from default; members: eve\n",
    ];
    // The groups are ordered by id, which begins with the project's id.
    if ann.project_id > eve.project_id {
        default_groups.reverse();
    }
    wait_for_firewall(&agent2, &vms, &default_groups.concat()).await;

    // A node that enforces a rule receives the members of the group that the rule names, wherever they run.
    client
        .create_security_group(&project, &group("web", &["ingress tcp:80 anyone"]))
        .await
        .unwrap();
    client
        .create_security_group(&project, &group("db", &["ingress tcp:5432 web"]))
        .await
        .unwrap();
    let web = create_vm_on(&client, "default", &agent2, "web-1", &["web"]).await;
    let groups = VmSecurityGroups {
        groups: vec!["db".to_owned()],
    };
    let ann = client
        .set_vm_security_groups(&project, &ann.name, &groups)
        .await
        .unwrap();
    assert_eq!(ann.security_groups, ["db"]);
    let vms = [&ann, &web];
    wait_for_firewall(
        &agent1,
        &vms,
        "db admits tcp:5432 from web; members: ann\nweb admits tcp:80 from anyone; members: web-1\n",
    )
    .await;

    // An agent that reconnects receives the changes made while it was disconnected.
    agent1.disconnect().await;
    let change = SecurityRulesChange {
        add: vec![rule("ingress icmp 192.0.2.0/24")],
        remove: vec![rule("ingress tcp:5432 web")],
    };
    let changed = client
        .change_security_rules(&project, &name("db"), &change)
        .await
        .unwrap();
    assert_eq!(
        changed.rules,
        [rule("ingress icmp 192.0.2.0/24"), rule("egress any anyone")]
    );
    let agent_state = agent1.state.clone();
    let agent1 = SimAgent::start_with(&cluster, "node01", hubs, WITH_SECURITY_GROUPS, agent_state).await;
    wait_for_firewall(&agent1, &vms, "db admits icmp from 192.0.2.0/24; members: ann\n").await;

    // With its last VM gone, the node needs no groups.
    client.delete_vm(&project, &ann.name).await.unwrap();
    wait_for_firewall(&agent1, &vms, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_security_group_requests_are_refused_with_a_reason() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let old_agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    wait_for_nodes(&client, 1).await;

    // The error messages are collected in order and compared at the end. First, create invalid groups.
    let mut errors = Vec::new();
    for invalid_group in [
        group("X", &[]),
        group("outside", &[]),
        group("a", &["sideways tcp:80 anyone"]),
        group("a", &["ingress quic anyone"]),
        group("a", &["ingress tcp:80 10.0.0.1/8"]),
        group("a", &["ingress tcp:80 ghost"]),
        group("default", &["ingress any anyone"]),
    ] {
        let rejection = client
            .create_security_group(&project, &invalid_group)
            .await
            .unwrap_err();
        errors.push(rejection.to_string());
    }

    // Put a new and an existing VM into an unknown group, an invalid one and `default`. Even `default` is
    // refused, because the node's agent predates security groups.
    let bob = create_vm_on(&client, "default", &old_agent, "bob", &[]).await;
    let mut request = VmCreate::new("ann", "tiny");
    for group_name in ["ghost", "a b", "default"] {
        request.security_groups = vec![group_name.to_owned()];
        let result = client.create_vm(&project, &request, None).await;
        errors.push(result.unwrap_err().to_string());
        let groups = VmSecurityGroups {
            groups: vec![group_name.to_owned()],
        };
        let rejection = client.set_vm_security_groups(&project, &bob.name, &groups).await;
        errors.push(rejection.unwrap_err().to_string());
    }

    // Other spellings of traffic are accepted and normalized.
    let web = group("web", &["ingress TCP:80,443 anyone", "ingress 22/tcp anyone"]);
    let web = client.create_security_group(&project, &web).await.unwrap();
    let ingress = web.rules.iter().filter(|rule| rule.direction == "ingress");
    let ingress: Vec<_> = ingress.map(|rule| rule.traffic.as_str()).collect();
    assert_eq!(ingress, ["tcp:22", "tcp:80", "tcp:443"]);

    // Delete the default group, a group that another one refers to, and an unknown group.
    client
        .create_security_group(&project, &group("db", &["ingress any web"]))
        .await
        .unwrap();
    for group in ["default", "web", "ghost"] {
        let rejection = client.delete_security_group(&project, &name(group)).await;
        errors.push(rejection.unwrap_err().to_string());
    }
    client.delete_security_group(&project, &name("db")).await.unwrap();
    client
        .delete_security_group(&project, &name("web"))
        .await
        .unwrap();

    expect_test::expect![[r#"
        the name `X` has the character `X`; use a-z, 0-9 and -
        `outside` is a reserved word in security group rules; choose another name
        invalid direction `sideways`; use `ingress` or `egress`
        invalid traffic `quic`; use `tcp:22`, `udp:8000-8100`, `tcp`, `udp`, `icmp`, `icmpv6`, `any`, or an IP protocol such as `gre` or `proto:47`
        invalid peer `10.0.0.1/8`; use a network such as `192.0.2.0/24` or `2001:db8::/32`, a security group, `outside` or `anyone`
        security group `ghost` not found in project `default`; list security groups with `hearth security-group list`, or create one with `hearth security-group create`
        project `default` already has a security group `default` with different rules or labels; choose another name, or add rules with `hearth security-group allow default`
        security group `ghost` not found in project `default`; list security groups with `hearth security-group list`, or create one with `hearth security-group create`
        security group `ghost` not found in project `default`; list security groups with `hearth security-group list`, or create one with `hearth security-group create`
        the name `a b` has the character ` `; use a-z, 0-9 and -
        the name `a b` has the character ` `; use a-z, 0-9 and -
        no node can take the VM: node01: it lacks the feature security_groups; change the VM, or add a node that can run it; `hearth node list` shows free capacity and `hearth vm create --explain` the reasons for each node
        node node01 of VM `bob` does not support security groups; they need a routed network and an agent at least as new as this server; `hearth node list` shows both
        the default security group cannot be deleted; remove its rules with `hearth security-group revoke default`
        a rule of security group `db` refers to `web`; remove that rule first with `hearth security-group revoke db`
        security group `ghost` not found in project `default`; list security groups with `hearth security-group list`, or create one with `hearth security-group create`
    "#]].assert_eq(&(errors.join("\n") + "\n"));
}

/// Races the creation of a VM in a group against the deletion of that group. Exactly one must succeed, so
/// that no VM is left in a deleted group.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_vm_is_created_in_a_deleted_group() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _node = SimAgent::start(&cluster, "node01", vec![server.endpoint()], WITH_SECURITY_GROUPS).await;
    wait_for_nodes(&client, 1).await;
    let mut outcomes = BTreeSet::new();
    for round in 0..12 {
        let group_name = format!("g{round}");
        client
            .create_security_group(&project, &group(&group_name, &[]))
            .await
            .unwrap();
        let mut request = VmCreate::new(format!("vm{round}"), "tiny");
        request.security_groups = vec![group_name.clone()];
        // Each round delays the deletion a little more, so that either request may come first.
        let delete = async {
            tokio::time::sleep(std::time::Duration::from_millis(round * 2)).await;
            client.delete_security_group(&project, &name(&group_name)).await
        };
        let (created, deleted) = tokio::join!(client.create_vm(&project, &request, None), delete);
        assert_ne!(created.is_ok(), deleted.is_ok(), "{created:?} {deleted:?}");
        if let Ok(vm) = &created {
            client.delete_vm(&project, &vm.name).await.unwrap();
        }
        outcomes.insert(created.is_ok());
    }
    println!("creations that came first: {outcomes:?}");
}
