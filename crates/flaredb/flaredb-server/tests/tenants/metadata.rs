//! Checks that locks, service safe points and store sizes do not leak information about other tenants.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_client::wire::pdpb::{self, pd_client::PdClient};
use flaredb_client::wire::tikvpb::tikv_client::TikvClient;
use hearth_service::client::{ChannelOptions, channel};
use tonic::transport::Channel;

use super::Keyspaces;
use crate::common::Cluster;

fn connect(cluster: &Cluster, identity: &str, address: &str) -> Channel {
    channel(
        address,
        Some(&cluster.identity(identity)),
        &ChannelOptions::default(),
    )
    .unwrap()
}

/// Each tenant locks one key, and then scans both keyspaces for locks. It must find only its own lock.
pub(super) async fn lock_scan_stops_at_region_boundary(cluster: &Cluster, keyspaces: &Keyspaces, ts: u64) {
    let store_as = |identity| TikvClient::new(connect(cluster, identity, &cluster.store_addresses[0]));
    let tenants = [
        ("tenant/own", &keyspaces.own_txn),
        ("tenant/other", &keyspaces.other_txn),
    ];
    let locked_key = |start: &Bytes| Bytes::from([start.as_ref(), b"locked"].concat());
    for (identity, keyspace) in tenants {
        let prewrite = kv::PrewriteRequest {
            context: keyspace.context(),
            mutations: vec![kv::Mutation {
                op: kv::Op::Del.into(),
                key: locked_key(&keyspace.start),
                ..Default::default()
            }],
            primary_lock: locked_key(&keyspace.start),
            start_version: ts,
            lock_ttl: 600_000,
            ..Default::default()
        };
        store_as(identity).kv_prewrite(prewrite).await.unwrap();
    }

    for (identity, keyspace) in tenants {
        let scan = kv::ScanLockRequest {
            context: keyspace.context(),
            start_key: keyspaces.own_txn.start.clone(),
            end_key: keyspaces.other_txn.end.clone(),
            max_version: ts,
            ..Default::default()
        };
        let locks = store_as(identity)
            .kv_scan_lock(scan)
            .await
            .unwrap()
            .into_inner()
            .locks;
        let keys: Vec<Bytes> = locks.into_iter().map(|lock| lock.key).collect();
        assert_eq!(keys, [locked_key(&keyspace.start)], "{identity}");
    }
}

fn http_get(cluster: &Cluster, identity: &str, path: &str) -> String {
    let identity = cluster.identity(identity);
    let files = identity.files();
    let mut curl = std::process::Command::new("curl");
    curl.args(["-sSf", "--noproxy", "*"]);
    curl.arg("--cacert").arg(&files.ca);
    curl.arg("--cert").arg(&files.cert);
    curl.arg("--key").arg(&files.key);
    curl.arg(format!("https://{}/pd/api/v1/{path}", cluster.pd_address));
    let output = curl.output().unwrap();
    assert!(output.status.success(), "{path}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub(super) async fn safe_points_and_sizes_are_hidden_from_other_tenants(
    cluster: &Cluster,
    store: u64,
    ts: u64,
) {
    let pd_as = |identity| PdClient::new(connect(cluster, identity, &cluster.pd_address));

    // The other tenant sets a service safe point.
    let hold = pdpb::UpdateServiceGcSafePointRequest {
        service_id: "payroll".into(),
        ttl: 600,
        safe_point: ts,
        ..Default::default()
    };
    pd_as("tenant/other")
        .update_service_gc_safe_point(hold.clone())
        .await
        .unwrap();

    // A TTL of 0 releases a safe point. Service IDs are scoped per tenant, so this request does not release
    // the other tenant's.
    let release = pdpb::UpdateServiceGcSafePointRequest { ttl: 0, ..hold };
    pd_as("tenant/own")
        .update_service_gc_safe_point(release)
        .await
        .unwrap();

    // Only the tenant that set the safe point sees it, both over gRPC and over HTTP.
    for (identity, is_visible) in [("tenant/own", false), ("tenant/other", true)] {
        let state = pd_as(identity)
            .get_gc_state(pdpb::GetGcStateRequest::default())
            .await;
        let barriers = state.unwrap().into_inner().gc_state.unwrap().gc_barriers;
        assert_eq!(barriers.len(), usize::from(is_visible), "{identity}");
        let body = http_get(cluster, identity, "gc/safepoint");
        assert_eq!(body.contains("payroll"), is_visible, "{identity}: {body}");
    }

    // Only the operator sees how full a store is.
    for path in ["stores".to_owned(), format!("store/{store}")] {
        assert!(
            http_get(cluster, "operator/root", &path).contains("used_size"),
            "{path}"
        );
        assert!(
            !http_get(cluster, "tenant/own", &path).contains("used_size"),
            "{path}"
        );
    }
}
