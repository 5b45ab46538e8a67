//! Tests of tenant databases: creation, quotas, deletion, and isolation by certificate for every kind of
//! request.

use std::time::{Duration, Instant};

use crate::common::{Cluster, Options, PATIENCE, answered};
use bytes::Bytes;
use flaredb_client::wire::own::{ChangeRequest, CreateRequest, Database, DatabaseState, HoldRequest};
use flaredb_client::wire::tikvpb::batch_commands_request::{Request, request::Cmd};
use flaredb_client::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use flaredb_client::wire::tikvpb::tikv_client::TikvClient;
use flaredb_client::wire::tikvpb::{BatchCommandsEmptyRequest, BatchCommandsRequest};
use flaredb_client::wire::{kvrpcpb as kv, metapb};
use flaredb_client::{Error, Pd, Raw, Route, gateway};
use flaredb_core::keys::{KeyspaceId, Mode, bounds};
use hearth_service::client::{ChannelOptions, channel};
use test_env::wait;
use tonic::transport::Channel;

pub(crate) fn wanted(name: &str, quota_bytes: u64, quota_rps: u64) -> CreateRequest {
    CreateRequest {
        name: name.to_owned(),
        quota_bytes,
        quota_rps,
        identities: vec![format!("tenant/{name}")],
        ..CreateRequest::default()
    }
}

pub(crate) fn client_of(database: &Database) -> String {
    gateway::client_identity(None, &database.name, database.generation)
}

async fn open(cluster: &Cluster, identity: &str, name: &str) -> Result<Raw, Error> {
    let endpoints = [cluster.pd_address.clone()];
    let identity = cluster.identity(identity);
    answered(|| Raw::open(&endpoints, Some(identity.clone()), name)).await
}

/// Creates a database and waits until it is ready, tolerating lost responses.
pub(crate) async fn create(pd: &Pd, request: CreateRequest) -> Database {
    let end = Instant::now() + PATIENCE;
    let mut made = pd.create_database(&request).await;
    loop {
        match made {
            Ok(database) if database.state() == DatabaseState::Ready => return database,
            Err(error @ (Error::Invalid(_) | Error::Refused(_))) => panic!("{error}"),
            _ => {}
        }
        assert!(Instant::now() < end, "`{}` was not created in time", request.name);
        tokio::time::sleep(Duration::from_millis(200)).await;
        let all = answered(|| pd.databases()).await.unwrap();
        made = match all.into_iter().find(|database| database.name == request.name) {
            Some(database) => Ok(database),
            None => pd.create_database(&request).await,
        };
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_has_a_database_of_its_own() {
    let options = Options {
        sweep_ms: 1_000,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    let default = cluster.raw("tenant/a", "DEFAULT").await;
    let pd = cluster.pd();
    let made = create(&pd, wanted("acme", 64 << 10, 0)).await;
    assert_eq!(made.regions, 2);
    assert_eq!(made.identities, ["tenant/acme"]);
    let slow = create(&pd, wanted("slow", 0, 1)).await;
    for (name, why) in [("acme", "already"), ("iam", "already"), ("Ä", "character")] {
        let request = wanted(name, 0, 0);
        let refused = answered(|| pd.create_database(&request)).await.unwrap_err();
        assert!(
            matches!(&refused, Error::Invalid(text) if text.contains(why)),
            "{refused:?}"
        );
    }

    let acme = open(&cluster, "tenant/acme", "acme").await.unwrap();
    answered(|| acme.put(b"k", b"v", 0)).await.unwrap();
    assert_eq!(
        answered(|| acme.get(b"k")).await.unwrap().as_deref(),
        Some(&b"v"[..])
    );
    assert_eq!(answered(|| default.get(b"k")).await, Ok(None));
    for (who, name) in [
        ("tenant/a", "acme"),
        ("tenant/acme", "slow"),
        ("tenant/acme", "DEFAULT"),
        (gateway::IDENTITY, "DEFAULT"),
        (gateway::IDENTITY, "iam"),
        // The identity that Aegis issues to the administrator of any other project.
        (
            &gateway::client_identity(Some("another"), "acme", made.generation),
            "acme",
        ),
    ] {
        let opened = open(&cluster, who, name).await;
        assert!(
            matches!(opened, Err(Error::NoKeyspace(_))),
            "{who} {name}: {opened:?}"
        );
    }
    strangers(&cluster, KeyspaceId(made.keyspace)).await;
    full(&acme, &default).await;
    too_many(&cluster, KeyspaceId(slow.keyspace), &default).await;
    let revoked = open(&cluster, &client_of(&slow), "slow").await.unwrap();
    assert_eq!(answered(|| revoked.get(b"k")).await, Ok(None));
    changed(&cluster, &pd).await;
    assert!(matches!(
        answered(|| revoked.get(b"k")).await,
        Err(Error::Refused(_))
    ));
    held(&cluster, &pd, KeyspaceId(slow.keyspace)).await;

    let deleted = pd.delete_database("acme").await;
    assert!(
        !matches!(deleted, Err(Error::Invalid(_) | Error::Refused(_))),
        "{deleted:?}"
    );
    let gone = open(&cluster, "tenant/acme", "acme").await;
    assert!(matches!(gone, Err(Error::NoKeyspace(_))), "{gone:?}");
    assert!(matches!(
        answered(|| acme.get(b"k")).await,
        Err(Error::Refused(_))
    ));
    wait::until_async("the deleted database is gone", PATIENCE, async || {
        let all = answered(|| pd.databases()).await.unwrap();
        all.iter().all(|database| database.name != "acme")
    })
    .await;
    // Reusing the name creates a new, empty database.
    let again = create(&pd, wanted("acme", 0, 0)).await;
    assert!(again.keyspace > slow.keyspace);
    assert!(open(&cluster, &client_of(&made), "acme").await.is_err());
    let acme = open(&cluster, &client_of(&again), "acme").await.unwrap();
    assert_eq!(answered(|| acme.scan(b"", b"", 10)).await.unwrap(), []);
    cluster.assert_alive();
}

/// A full database rejects writes, allows deletions, and then accepts writes again. Other databases are
/// unaffected.
async fn full(acme: &Raw, default: &Raw) {
    let value = vec![7; 4 << 10];
    let end = Instant::now() + PATIENCE;
    let mut tried = 0u32;
    let mut written = 0;
    let refused = loop {
        let done = acme.put(&tried.to_be_bytes(), &value, 0).await;
        tried += 1;
        match done {
            Ok(()) => written += 1,
            Err(Error::Unavailable(_) | Error::Unknown(_)) => {}
            Err(error) => break error,
        }
        assert!(Instant::now() < end, "the database is never full");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert!(
        matches!(&refused, Error::Invalid(message) if message.contains("`acme` is full")),
        "{refused:?}"
    );
    assert!(written >= 8, "full after {written} values");
    answered(|| default.put(b"room", &value, 0)).await.unwrap();
    assert!(answered(|| acme.get(b"k")).await.unwrap().is_some());
    for number in 0..tried {
        let key = number.to_be_bytes();
        answered(|| acme.delete(&key)).await.unwrap();
    }
    let remaining = end.saturating_duration_since(Instant::now());
    wait::until_async("the emptied database accepts writes", remaining, async || {
        acme.put(b"again", b"v", 0).await
    })
    .await;
}

fn context(route: &Route) -> Option<kv::Context> {
    Some(kv::Context {
        region_id: route.region.id,
        region_epoch: Some(metapb::RegionEpoch {
            conf_ver: route.region.epoch.conf_ver,
            version: route.region.epoch.version,
        }),
        api_version: kv::ApiVersion::V2.into(),
        ..Default::default()
    })
}

async fn region(cluster: &Cluster, key: &Bytes) -> Route {
    let pd = cluster.pd();
    answered(|| pd.region(key)).await.unwrap()
}

/// Requests above a database's rate limit are told to back off, while other databases are served.
async fn too_many(cluster: &Cluster, keyspace: KeyspaceId, default: &Raw) {
    let (start, _) = bounds(Mode::Raw, keyspace);
    let identity = cluster.identity("tenant/slow");
    let end = Instant::now() + PATIENCE;
    let told = loop {
        assert!(
            Instant::now() < end,
            "the limit of one request per second is not enforced"
        );
        let route = region(cluster, &start).await;
        let store = route.leader.unwrap_or(route.region.replicas[0].store);
        let pd = cluster.pd();
        let address = answered(|| pd.store_address(store)).await.unwrap();
        let connection = channel(&address, Some(&identity), &ChannelOptions::default()).unwrap();
        // At one request per second, these would take twenty seconds.
        let asked = (0..20).map(|_| {
            let mut stub = TikvClient::new(connection.clone());
            let request = kv::RawGetRequest {
                context: context(&route),
                key: start.clone(),
                ..Default::default()
            };
            async move { stub.raw_get(request).await }
        });
        let replies = futures::future::join_all(asked).await.into_iter().flatten();
        let errors = replies.filter_map(|reply| reply.into_inner().region_error);
        if let Some(busy) = errors.filter_map(|error| error.server_is_busy).next() {
            break busy;
        }
    };
    assert!(told.reason.contains("`slow`") && told.backoff_ms > 0, "{told:?}");
    answered(|| default.get(b"k")).await.unwrap();
}

/// A database's limits and permitted identities can be changed.
async fn changed(cluster: &Cluster, pd: &Pd) {
    let request = ChangeRequest {
        name: "slow".to_owned(),
        quota_rps: Some(0),
        quota_bytes: None,
        identities: vec!["tenant/new".to_owned()],
        revoke_credentials: true,
        gc_life_time_s: None,
        project: None,
    };
    let changed = wait::until_async("the database is changed", PATIENCE, async || {
        match pd.change_database(&request).await {
            Err(error @ (Error::Invalid(_) | Error::Refused(_))) => panic!("{error}"),
            outcome => outcome,
        }
    })
    .await;
    assert_eq!(
        (changed.quota_rps, changed.identities),
        (0, request.identities.clone())
    );
    let slow = open(cluster, "tenant/new", "slow").await.unwrap();
    assert_eq!(answered(|| slow.get(b"k")).await, Ok(None));
    let before = open(cluster, "tenant/slow", "slow").await;
    assert!(matches!(before, Err(Error::NoKeyspace(_))), "{before:?}");
    let missing = ChangeRequest {
        name: "iam".to_owned(),
        ..ChangeRequest::default()
    };
    let refused = answered(|| pd.change_database(&missing)).await;
    assert!(matches!(refused, Err(Error::Invalid(_))), "{refused:?}");
}

/// A client can hold back garbage collection only in a database that it may access.
async fn held(cluster: &Cluster, pd: &Pd, keyspace: KeyspaceId) {
    let now = answered(|| pd.timestamp()).await.unwrap();
    let hold = |ttl_s| HoldRequest {
        keyspace: keyspace.0,
        ts: now,
        service: "a test".to_owned(),
        ttl_s,
    };
    let endpoints = [cluster.pd_address.clone()];
    for (who, reaches) in [("tenant/new", true), ("tenant/a", false)] {
        let own = Pd::connect(&endpoints, Some(cluster.identity(who))).unwrap();
        let request = hold(600);
        let held = answered(|| own.hold(&request)).await;
        assert_eq!(held.is_ok_and(|from| from <= now), reaches, "{who}");
    }
    let held_by = || async {
        let status = answered(|| pd.status()).await.unwrap();
        let all = status.keyspaces.into_iter();
        let held = all.filter(|keyspace| keyspace.held_by == "a test");
        held.map(|keyspace| keyspace.name).collect::<Vec<_>>()
    };
    assert_eq!(held_by().await, ["slow"]);
    let own = Pd::connect(&endpoints, Some(cluster.identity("tenant/new"))).unwrap();
    let request = hold(0);
    answered(|| own.hold(&request)).await.unwrap();
    assert_eq!(held_by().await, [""; 0]);
}

/// Sends a batch of requests for another tenant's keys, as client-go would. Every store must reject them all.
async fn strangers(cluster: &Cluster, keyspace: KeyspaceId) {
    let mut requests = Vec::new();
    for mode in [Mode::Raw, Mode::Txn] {
        let (start, end) = bounds(mode, keyspace);
        let route = region(cluster, &start).await;
        let context = context(&route);
        let key: Bytes = [start.as_ref(), b"k"].concat().into();
        requests.push(Cmd::RawGet(kv::RawGetRequest {
            context: context.clone(),
            key: key.clone(),
            ..Default::default()
        }));
        requests.push(Cmd::RawPut(kv::RawPutRequest {
            context: context.clone(),
            key: key.clone(),
            ..Default::default()
        }));
        requests.push(Cmd::RawScan(kv::RawScanRequest {
            context: context.clone(),
            start_key: start.clone(),
            end_key: end.clone(),
            limit: 9,
            ..Default::default()
        }));
        requests.push(Cmd::Get(kv::GetRequest {
            context: context.clone(),
            key: key.clone(),
            version: u64::MAX,
            ..Default::default()
        }));
        requests.push(Cmd::Scan(kv::ScanRequest {
            context: context.clone(),
            start_key: start,
            end_key: end,
            limit: 9,
            version: u64::MAX,
            ..Default::default()
        }));
        requests.push(Cmd::Prewrite(kv::PrewriteRequest {
            context,
            mutations: vec![kv::Mutation {
                key: key.clone(),
                ..Default::default()
            }],
            primary_lock: key,
            start_version: 1,
            ..Default::default()
        }));
    }
    for address in &cluster.store_addresses {
        let identity = cluster.identity("tenant/a");
        let connection = channel(address, Some(&identity), &ChannelOptions::default()).unwrap();
        // A lagging store may not have all of the regions yet.
        wait::until_async(&format!("{address} refuses everything"), PATIENCE, async || {
            refused(&connection, &requests).await == Some(requests.len())
        })
        .await;
    }
}

/// Sends the requests in one batch, plus an empty request that must succeed. Asserts that none of the others
/// is served, and returns how many were denied access to their keyspace.
async fn refused(connection: &Channel, requests: &[Cmd]) -> Option<usize> {
    let empty = Cmd::Empty(BatchCommandsEmptyRequest::default());
    let all = requests.iter().cloned().chain([empty]);
    let batch = BatchCommandsRequest {
        request_ids: (0..=requests.len() as u64).collect(),
        requests: all.map(|cmd| Request { cmd: Some(cmd) }).collect(),
        ..Default::default()
    };
    let stream = TikvClient::new(connection.clone())
        .batch_commands(tokio_stream::iter([batch]))
        .await;
    let mut answers = stream.ok()?.into_inner();
    let mut seen = 0;
    let mut refused = 0;
    while let Some(reply) = answers.message().await.ok()? {
        for (id, answer) in reply.request_ids.into_iter().zip(reply.responses) {
            seen += 1;
            if id == requests.len() as u64 {
                assert!(matches!(answer.cmd, Some(ResponseCmd::Empty(_))));
                continue;
            }
            let text = format!("{:?}", answer.cmd);
            let served = text.contains("region_error: None") && !text.contains("has no access");
            assert!(!served, "{text}");
            refused += usize::from(text.contains("has no access to the keyspace"));
        }
    }
    (seen == requests.len() + 1).then_some(refused)
}
