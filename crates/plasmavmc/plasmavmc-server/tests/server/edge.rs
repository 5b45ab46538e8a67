//! API tests of the *edge*, which makes VMs reachable from outside the cluster: IP pools, floating IPs, port
//! forwards and load balancers.

use std::collections::BTreeSet;

use hearth_types::Name;
use plasmavmc_client::edge::{FloatingIp, IpPoolCreate, NetworkQuotaLimits, TransportProtocol};
use plasmavmc_client::types::VmCreate;
use plasmavmc_client::{ClientError, PlasmaClient};
use serde_json::{Value, json};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, assert_refused, body, name, wait_until};

const WITH_EDGE: NodeProfile = NodeProfile {
    features: &["pause", "resets", "edge", "node_addresses"],
    ..SMALL
};

/// Returns a request for a pool that is offered only to the project `default`.
fn pool(name: &str, range: &str) -> IpPoolCreate {
    body(json!({"name": name, "ranges": [range], "projects": ["default"]}))
}

async fn keys(cluster: &Cluster, prefix: &str) -> Vec<String> {
    let listing = cluster.store.list(prefix).await.unwrap();
    listing.kvs.iter().map(|kv| kv.key_text().into_owned()).collect()
}

async fn allocate(client: &PlasmaClient, project: &str, request: Value) -> Result<FloatingIp, ClientError> {
    client.create_floating_ip(&name(project), &body(request)).await
}

/// Creates VMs with the label `app=web`, retrying until a node has registered.
async fn create_vms(client: &PlasmaClient, project: &Name, names: &[&str]) {
    for vm in names {
        let mut request = VmCreate::new(*vm, "tiny");
        request.labels = body(json!({"app": "web"}));
        wait_until("the VM is created", async || {
            client.create_vm(project, &request, None).await.ok()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pools_and_private_networks_do_not_overlap() {
    let cluster = Cluster::start().await;
    let (_server, client, project) = cluster.start_default_server().await;
    cluster.iam.project("other").unwrap();
    let create_network =
        async |request: Value| client.create_network_from(&name("other"), &body(request)).await;

    // A pool may not overlap a network, whether the pool is created or widened.
    create_network(json!({"name": "a", "subnet": "10.1.0.0/24", "ipv6_subnet": "fd01::/64"}))
        .await
        .unwrap();
    for range in ["10.0.255.0-10.1.0.1", "fd01::10-fd01::20"] {
        let result = client.create_ip_pool(&pool("bad", range)).await;
        assert_refused(result, "overlaps network `a`");
    }
    for (pool_name, range) in [("four", "10.2.0.10-10.2.0.20"), ("six", "fd02::/120")] {
        client.create_ip_pool(&pool(pool_name, range)).await.unwrap();
    }
    let wider = body(json!({"ranges": ["10.0.0.0/14"]}));
    let result = client.update_ip_pool(&name("four"), &wider).await;
    assert_refused(result, "of project `other`");

    // Nor may a network overlap a pool. This holds although the pools are not offered to the network's
    // project, because the network's gateway would still take an address on the nodes.
    for request in [
        json!({"name": "b", "subnet": "10.2.0.0/24"}),
        json!({"name": "b", "subnet": "10.3.0.0/24", "ipv6_subnet": "fd02::/64"}),
    ] {
        assert_refused(create_network(request).await, "of an IP pool");
    }

    // When an overlapping pool and network are created concurrently, exactly one succeeds.
    for octet in 10..14 {
        let subnet = format!("10.{octet}.0.0/24");
        let pool_request = pool(&format!("p{octet}"), &subnet);
        let network_request = body(json!({"name": format!("n{octet}"), "subnet": subnet}));
        let (pool_result, network_result) = tokio::join!(
            client.create_ip_pool(&pool_request),
            client.create_network_from(&project, &network_request)
        );
        assert_ne!(
            pool_result.is_ok(),
            network_result.is_ok(),
            "{pool_result:?} {network_result:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pools_allocate_each_address_once_and_only_to_allowed_projects() {
    let cluster = Cluster::start().await;
    let (_server, client, project) = cluster.start_default_server().await;
    cluster.iam.project("other").unwrap();

    create_public_pool(&client).await;
    let public = name("public");
    client
        .update_ip_pool(&public, &body(json!({"all_projects": true})))
        .await
        .unwrap();

    check_exhausted_pool(&cluster, &client, &project, &public).await;
    check_default_pool_and_quota(&client, &project).await;

    // Deleting everything leaves no keys. The floating IP `a` and the pool `six` are from the previous check.
    // The first deletion is sent twice, which succeeds with the same idempotency key.
    let idempotent_client = client.with_idempotency_key("release");
    for _ in 0..2 {
        idempotent_client
            .delete_floating_ip(&project, &name("a"))
            .await
            .unwrap();
    }
    client
        .set_network_quota(&project, &NetworkQuotaLimits::default())
        .await
        .unwrap();
    for pool in [public, name("six")] {
        client.delete_ip_pool(&pool).await.unwrap();
    }
    for prefix in ["/plasmavmc/v1/edge/", "/plasmavmc/v1/names/"] {
        assert_eq!(keys(&cluster, prefix).await, Vec::<String>::new());
    }
}

/// Creates the pool `public` for the project `default`, and checks that invalid requests are refused.
async fn create_public_pool(client: &PlasmaClient) {
    let result = allocate(client, "default", json!({"name": "a"})).await;
    assert_refused(result, "no IP pool is offered");
    for (range, expected) in [
        ("192.0.2.9-192.0.2.1", "ends before"),
        ("127.0.0.0/24", "loopback"),
        ("10.77.3.4", "guests' range"),
    ] {
        assert_refused(client.create_ip_pool(&pool("bad", range)).await, expected);
    }

    // Creating an identical pool again returns the existing one.
    let request = pool("public", "192.0.2.0/29");
    assert_eq!(
        client.create_ip_pool(&request).await.unwrap(),
        client.create_ip_pool(&request).await.unwrap()
    );
    let result = client
        .create_ip_pool(&pool("second", "192.0.2.6-192.0.2.9"))
        .await;
    assert_refused(result, "overlap");
    let result = allocate(client, "other", json!({"name": "a", "pool": "public"})).await;
    assert_refused(result, "not found");
}

/// Allocates all addresses of the pool, and releases them again.
async fn check_exhausted_pool(cluster: &Cluster, client: &PlasmaClient, project: &Name, public: &Name) {
    // Eight requests from two projects race for the six host addresses of the /29.
    let racing = (0..8).map(|n| {
        let requester = if n % 2 == 0 { "default" } else { "other" };
        allocate(client, requester, json!({"name": format!("ip{n}")}))
    });
    let results = futures::future::join_all(racing).await;
    let (succeeded, failed): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
    let addresses: BTreeSet<String> = succeeded.into_iter().map(|ip| ip.unwrap().address).collect();
    assert_eq!(addresses.len(), 6);
    assert_eq!(failed.len(), 2);
    for result in failed {
        assert_refused(result, "no free address");
    }

    // Each floating IP has a DNS name.
    assert_eq!(keys(cluster, "/plasmavmc/v1/names/").await.len(), 6);

    // Allocated addresses keep the pool from shrinking and from being deleted.
    let shrink = body(json!({"ranges": ["192.0.2.1-192.0.2.5"]}));
    assert_refused(client.update_ip_pool(public, &shrink).await, "omit 192.0.2.6");
    assert_refused(client.delete_ip_pool(public).await, "still has 6");

    // A project's view of the pool omits the pool's projects and allocations.
    let offered = client
        .list_project_ip_pools(project)
        .await
        .unwrap()
        .items
        .remove(0);
    assert!(offered.projects.is_empty() && offered.allocations.is_empty());
    for address in addresses {
        client
            .release_ip_pool_address(public, address.parse().unwrap())
            .await
            .unwrap();
    }
}

/// With several pools, a request that names none needs a default pool. Adds the IPv6 pool `six` beside
/// `public`, and leaves the floating IP `a` allocated from it.
async fn check_default_pool_and_quota(client: &PlasmaClient, project: &Name) {
    client
        .create_ip_pool(&pool("six", "2001:db8::/64"))
        .await
        .unwrap();
    assert_refused(
        allocate(client, "default", json!({"name": "a"})).await,
        "no default",
    );
    client
        .update_ip_pool(&name("six"), &body(json!({"default": true})))
        .await
        .unwrap();
    client
        .set_network_quota(project, &body(json!({"floating_ips": 1})))
        .await
        .unwrap();
    assert_eq!(
        allocate(client, "default", json!({"name": "a"}))
            .await
            .unwrap()
            .address,
        "2001:db8::1"
    );
    assert_refused(
        allocate(client, "default", json!({"name": "b"})).await,
        "its quota is 1",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_floating_ip_is_attached_or_forwarded_and_outlives_its_vms() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], WITH_EDGE).await;
    create_vms(&client, &project, &["web", "db"]).await;
    client
        .create_ip_pool(&pool("public", "192.0.2.0/29"))
        .await
        .unwrap();

    // A VM has at most one floating IP on a NIC, and an address is allocated only once.
    let create = async |request: Value| client.create_floating_ip(&project, &body(request)).await;
    let ip = create(json!({"name": "a", "vm": "web"})).await.unwrap();
    assert_eq!(ip.vm.as_deref(), Some("web"));
    assert_eq!(ip.dns_name.as_str(), "a.ip.default.hearth.test");
    let result = create(json!({"name": "b", "vm": "web"})).await;
    assert_refused(result, "already has floating IP `a`");
    let result = create(json!({"name": "b", "vm": "web", "nic": 1})).await;
    assert_refused(result, "no routed NIC 1");
    let result = create(json!({"name": "b", "address": ip.address})).await;
    assert_refused(result, "already allocated");

    let ip_name = name("a");
    let forward = async |request: Value| {
        client
            .create_port_forward(&project, &ip_name, &body(request))
            .await
    };
    let attach = async |vm: &str| {
        client
            .attach_floating_ip(&project, &ip_name, &body(json!({"vm": vm})))
            .await
    };

    // An address is either attached or has port forwards, never both.
    let range = json!({"protocol": "tcp", "port": 80, "last_port": 90, "vm": "web"});
    assert_refused(forward(range.clone()).await, "is attached");
    assert_refused(client.delete_floating_ip(&project, &ip_name).await, "is attached");
    assert_eq!(attach("db").await.unwrap().vm.as_deref(), Some("db"));
    client.detach_floating_ip(&project, &ip_name).await.unwrap();
    forward(range).await.unwrap();
    let result = forward(json!({"protocol": "tcp", "port": 90, "vm": "db"})).await;
    assert_refused(result, "already forwarded");
    forward(json!({"protocol": "udp", "port": 90, "vm": "db", "target_port": 53}))
        .await
        .unwrap();
    assert_refused(attach("db").await, "has port forwards");
    client
        .delete_port_forward(&project, &ip_name, TransportProtocol::Udp, 90)
        .await
        .unwrap();
    assert_eq!(
        client
            .list_port_forwards(&project, &ip_name)
            .await
            .unwrap()
            .items
            .len(),
        1
    );

    // Deleting a VM removes its forwards.
    client.delete_vm(&project, &name("web")).await.unwrap();
    assert_eq!(
        client.get_floating_ip(&project, &ip_name).await.unwrap().forwards,
        []
    );

    // A node that lacks the `edge` feature blocks new attachments.
    let _old_agent = SimAgent::start(&cluster, "node02", vec![server.endpoint()], SMALL).await;
    wait_until("the node registers", async || {
        let node_count = client.list_nodes().await.unwrap().items.len();
        (node_count >= 2).then_some(())
    })
    .await;
    assert_refused(attach("db").await, "node02 does not support");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_balancer_is_validated_and_fails_over_from_a_dead_node() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let first_agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], WITH_EDGE).await;
    create_vms(&client, &project, &["web"]).await;
    client
        .create_ip_pool(&pool("public", "192.0.2.0/29"))
        .await
        .unwrap();

    // Creates a load balancer from a valid request in which one field is replaced.
    let create_with = async |field: &str, value: Value| {
        let mut request = json!({"name": "front", "selector": {"app": "web"}, "listeners": [{"protocol": "tcp", "port": 80}]});
        request[field] = value;
        client.create_load_balancer(&project, &body(request)).await
    };
    for (field, value, expected) in [
        ("selector", json!({}), "selector is empty"),
        ("listeners", json!([]), "1 to 16"),
        (
            "listeners",
            json!([{"protocol": "udp", "port": 53}]),
            "needs a TCP port",
        ),
        (
            "health_check",
            json!({"protocol": "http", "path": "/ HTTP/1.0\r\n"}),
            "path",
        ),
        ("health_check", json!({"interval_s": 0}), "interval_s"),
        (
            "allowed_sources",
            json!(["10.0.0.0/8; accept"]),
            "not an IPv4 network",
        ),
    ] {
        assert_refused(create_with(field, value).await, expected);
    }

    // An HTTP health check defaults to the listener's port and the path `/`.
    let balancer = create_with("health_check", json!({"protocol": "http"}))
        .await
        .unwrap();
    let check = &balancer.health_check;
    assert_eq!(check.port, Some(80));
    assert_eq!(check.path.as_deref(), Some("/"));
    assert_eq!(balancer.backends.len(), 1);

    // The load balancer moves to node02 when node01 dies. Its node is read from the project's record.
    let is_on = async |node: &str| {
        let listing = cluster.store.list("/plasmavmc/v1/edge/projects/").await.unwrap();
        let record: Value = serde_json::from_slice(&listing.kvs[0].value).unwrap();
        (record["load_balancers"]["front"]["node"] == node).then_some(())
    };
    wait_until("the load balancer is placed", async || is_on("node01").await).await;
    let _second_agent = SimAgent::start(&cluster, "node02", vec![server.endpoint()], WITH_EDGE).await;
    first_agent.kill().await;
    wait_until("the load balancer fails over", async || is_on("node02").await).await;

    // An update keeps the address, and a deletion returns the address to the pool.
    let front = name("front");
    let update = body(json!({"selector": {"app": "db"}}));
    let updated = client
        .update_load_balancer(&project, &front, &update)
        .await
        .unwrap();
    assert_eq!(updated.backends.len(), 0);
    assert_eq!(updated.address, balancer.address);
    client.delete_load_balancer(&project, &front).await.unwrap();
    assert_eq!(client.get_ip_pool(&name("public")).await.unwrap().allocated, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn projects_share_the_granted_ports_of_a_nodes_address() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], WITH_EDGE).await;
    cluster.iam.project("other").unwrap();
    let other = name("other");
    let host = name("host");
    for project in [&project, &other] {
        create_vms(&client, project, &["web"]).await;
    }
    create_node_address_pool(&client).await;

    // The node's own address is shared, so it cannot be attached to a VM or given to a load balancer.
    let result = client
        .create_floating_ip(&project, &body(json!({"name": "host", "vm": "web"})))
        .await;
    assert_refused(result, "only port forwards");
    let balancer =
        json!({"name": "lb", "selector": {"app": "web"}, "listeners": [{"protocol": "tcp", "port": 80}]});
    let result = client.create_load_balancer(&project, &body(balancer)).await;
    assert_refused(result, "only port forwards");
    for project in [&project, &other] {
        client
            .create_floating_ip(project, &body(json!({"name": "host"})))
            .await
            .unwrap();
    }

    // Both projects hold the address, but each granted port goes to only one of them.
    let forward = async |project: &Name, port: u16| {
        client
            .create_port_forward(
                project,
                &host,
                &body(json!({"protocol": "tcp", "port": port, "vm": "web"})),
            )
            .await
    };
    assert_refused(forward(&project, 22).await, "does not grant port 22");
    assert_refused(forward(&project, 40_000).await, "reserved for migrations");
    let (first, second) = tokio::join!(forward(&project, 81), forward(&other, 81));
    assert_ne!(first.is_ok(), second.is_ok(), "{first:?} {second:?}");
    forward(&other, 80).await.unwrap();
    assert_refused(forward(&project, 80).await, "taken by another project");

    // A port that is in use cannot be withdrawn. Deleting the VM that it leads to frees it.
    let result = client
        .update_ip_pool(&host, &body(json!({"ports": ["81"]})))
        .await;
    assert_refused(result, "the ports omit 80");
    client.delete_vm(&other, &name("web")).await.unwrap();
    forward(&project, 80).await.unwrap();

    assert_hidden_from_older_releases(&cluster).await;
}

/// Creates the pool `host`, which grants ports 80 to 82 and 40000 of node01's address. Invalid pools are
/// refused first.
async fn create_node_address_pool(client: &PlasmaClient) {
    let create = async |node: &str, range: &str, ports: &[&str]| {
        let request =
            json!({"name": "host", "ranges": [range], "all_projects": true, "node": node, "ports": ports});
        client.create_ip_pool(&body(request)).await
    };
    for (ports, expected) in [
        ("1-100", "port 22 of a node is reserved"),
        ("8440", "reserved for api"),
        ("14789", "the overlay"),
        ("62000", "load balancers"),
        ("0", "not a port"),
        ("90-80", "not a port"),
    ] {
        assert_refused(create("node01", "192.0.2.1", &[ports]).await, expected);
    }
    assert_refused(create("node01", "192.0.2.1", &[]).await, "need each other");
    let result = create("node01", "192.0.2.0/29", &["80"]).await;
    assert_refused(result, "one IPv4 address");
    assert_refused(create("ghost", "192.0.2.1", &["80"]).await, "not found");
    create("node01", "192.0.2.1", &["80-82", "40000"]).await.unwrap();
}

/// Node addresses must not be stored in `pools` or `floating_ips`, where an older release would read and
/// announce them. This test has only node addresses, so those fields must be empty: `pools` in the record of
/// all pools, and `floating_ips` in each project's record.
async fn assert_hidden_from_older_releases(cluster: &Cluster) {
    // The prefix matches both `edge/pools` and `edge/projects/`.
    let pools_and_projects_prefix = "/plasmavmc/v1/edge/p";
    for kv in cluster.store.list(pools_and_projects_prefix).await.unwrap().kvs {
        let record: Value = serde_json::from_slice(&kv.value).unwrap();
        assert!(
            record["pools"] == json!({}) || record["floating_ips"] == json!({}),
            "{record}"
        );
    }
}
