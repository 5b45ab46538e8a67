//! Tests of tenant databases: creation, quotas, deletion, and isolation by certificate for every kind of
//! request.

use std::time::{Duration, Instant};

use crate::common::{Cluster, Options, WAIT_TIMEOUT, retry_transient};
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

const NO_TTL: u64 = 0;
const UNLIMITED: u64 = 0;

/// Describes a database that `tenant/NAME` may access. A quota of 0 means no limit.
pub(crate) fn create_request(name: &str, quota_bytes: u64, quota_rps: u64) -> CreateRequest {
    CreateRequest {
        name: name.to_owned(),
        quota_bytes,
        quota_rps,
        identities: vec![format!("tenant/{name}")],
        ..CreateRequest::default()
    }
}

/// Returns the identity in the certificates that are issued to the database's own clients. It contains the
/// database's generation, so it loses access when the credentials are revoked or the name is reused.
pub(crate) fn client_identity_of(database: &Database) -> String {
    gateway::client_identity(None, &database.name, database.generation)
}

async fn open(cluster: &Cluster, identity: &str, name: &str) -> Result<Raw, Error> {
    let endpoints = [cluster.pd_address.clone()];
    let identity = cluster.identity(identity);
    retry_transient(|| Raw::open(&endpoints, Some(identity.clone()), name)).await
}

/// Creates a database and waits until it is ready, tolerating lost responses.
pub(crate) async fn create(pd: &Pd, request: CreateRequest) -> Database {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut result = pd.create_database(&request).await;
    loop {
        match result {
            Ok(database) if database.state() == DatabaseState::Ready => return database,
            Err(error @ (Error::Invalid(_) | Error::Refused(_))) => panic!("{error}"),
            // The database is not ready yet, or the response was lost.
            _ => {}
        }
        assert!(
            Instant::now() < deadline,
            "`{}` was not created in time",
            request.name
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
        let databases = retry_transient(|| pd.databases()).await.unwrap();
        // Send the request again only if the earlier one did not take effect.
        let existing = databases
            .into_iter()
            .find(|database| database.name == request.name);
        result = match existing {
            Some(database) => Ok(database),
            None => pd.create_database(&request).await,
        };
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_database_is_isolated_limited_and_deletable() {
    let options = Options {
        sweep_ms: 1_000,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    let default_client = cluster.raw("tenant/a", "DEFAULT").await;
    let pd = cluster.pd();

    // `acme` has a size quota and `slow` has a rate limit.
    let acme_database = create(&pd, create_request("acme", 64 << 10, UNLIMITED)).await;
    // There is one region for raw keys and one for transactional keys.
    assert_eq!(acme_database.regions, 2);
    assert_eq!(acme_database.identities, ["tenant/acme"]);
    let slow_database = create(&pd, create_request("slow", UNLIMITED, 1)).await;
    check_used_and_invalid_names_are_refused(&pd).await;

    // A key of one database is not visible in another.
    let acme = open(&cluster, "tenant/acme", "acme").await.unwrap();
    retry_transient(|| acme.put(b"k", b"v", NO_TTL)).await.unwrap();
    assert_eq!(
        retry_transient(|| acme.get(b"k")).await.unwrap().as_deref(),
        Some(&b"v"[..])
    );
    assert_eq!(retry_transient(|| default_client.get(b"k")).await, Ok(None));
    check_open_requires_a_grant(&cluster, &acme_database).await;
    check_foreign_access_is_denied(&cluster, KeyspaceId(acme_database.keyspace)).await;
    check_size_quota(&acme, &default_client).await;
    check_rate_limit(&cluster, KeyspaceId(slow_database.keyspace), &default_client).await;

    // `check_update` revokes the credentials of `slow`. That also locks out a client that is already
    // connected.
    let revoked = open(&cluster, &client_identity_of(&slow_database), "slow")
        .await
        .unwrap();
    assert_eq!(retry_transient(|| revoked.get(b"k")).await, Ok(None));
    check_update(&cluster, &pd).await;
    assert!(matches!(
        retry_transient(|| revoked.get(b"k")).await,
        Err(Error::Refused(_))
    ));
    check_gc_holds(&cluster, &pd, KeyspaceId(slow_database.keyspace)).await;

    check_deletion(&cluster, &pd, &acme).await;

    // Reusing the name creates a new, empty database in a new keyspace. Old certificates do not open it.
    let recreated_database = create(&pd, create_request("acme", UNLIMITED, UNLIMITED)).await;
    assert!(recreated_database.keyspace > slow_database.keyspace);
    assert!(
        open(&cluster, &client_identity_of(&acme_database), "acme")
            .await
            .is_err()
    );
    let acme = open(&cluster, &client_identity_of(&recreated_database), "acme")
        .await
        .unwrap();
    assert_eq!(retry_transient(|| acme.scan(b"", b"", 10)).await.unwrap(), []);
    cluster.assert_alive();
}

/// A certificate opens only the databases that it was granted.
async fn check_open_requires_a_grant(cluster: &Cluster, acme: &Database) {
    for (caller, name) in [
        ("tenant/a", "acme"),
        ("tenant/acme", "slow"),
        ("tenant/acme", "DEFAULT"),
        // The gateway may open every tenant database, but no built-in one.
        (gateway::IDENTITY, "DEFAULT"),
        (gateway::IDENTITY, "iam"),
        // A certificate for a database of the same name in another project.
        (
            &gateway::client_identity(Some("another"), "acme", acme.generation),
            "acme",
        ),
    ] {
        let opened = open(cluster, caller, name).await;
        assert!(
            matches!(opened, Err(Error::NoKeyspace(_))),
            "{caller} {name}: {opened:?}"
        );
    }
}

/// Deleting a database ends all access to it.
async fn check_deletion(cluster: &Cluster, pd: &Pd, acme: &Raw) {
    // The response may be lost, but the request must not be refused.
    let deleted = pd.delete_database("acme").await;
    assert!(
        !matches!(deleted, Err(Error::Invalid(_) | Error::Refused(_))),
        "{deleted:?}"
    );
    let reopened = open(cluster, "tenant/acme", "acme").await;
    assert!(matches!(reopened, Err(Error::NoKeyspace(_))), "{reopened:?}");
    assert!(matches!(
        retry_transient(|| acme.get(b"k")).await,
        Err(Error::Refused(_))
    ));
    wait::until_async("the deleted database is gone", WAIT_TIMEOUT, async || {
        let databases = retry_transient(|| pd.databases()).await.unwrap();
        databases.iter().all(|database| database.name != "acme")
    })
    .await;
}

async fn check_used_and_invalid_names_are_refused(pd: &Pd) {
    for (name, expected) in [("acme", "already"), ("iam", "already"), ("Ä", "character")] {
        let request = create_request(name, UNLIMITED, UNLIMITED);
        let error = retry_transient(|| pd.create_database(&request))
            .await
            .unwrap_err();
        assert!(
            matches!(&error, Error::Invalid(text) if text.contains(expected)),
            "{error:?}"
        );
    }
}

/// A full database rejects writes, allows deletions, and then accepts writes again. Other databases are
/// unaffected.
async fn check_size_quota(acme: &Raw, default_client: &Raw) {
    // Write values of 4 KiB until the quota of 64 KiB is reached.
    let value = vec![7; 4 << 10];
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut attempts = 0u32;
    let mut written = 0;
    let quota_error = loop {
        let result = acme.put(&attempts.to_be_bytes(), &value, NO_TTL).await;
        attempts += 1;
        match result {
            Ok(()) => written += 1,
            Err(Error::Unavailable(_) | Error::Unknown(_)) => {}
            Err(error) => break error,
        }
        assert!(Instant::now() < deadline, "the database is never full");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert!(
        matches!(&quota_error, Error::Invalid(message) if message.contains("`acme` is full")),
        "{quota_error:?}"
    );
    // At least half of the quota was usable.
    assert!(written >= 8, "full after {written} values");

    // Another database still accepts writes, and the full one still serves reads and deletions.
    retry_transient(|| default_client.put(b"room", &value, NO_TTL))
        .await
        .unwrap();
    assert!(retry_transient(|| acme.get(b"k")).await.unwrap().is_some());
    for number in 0..attempts {
        let key = number.to_be_bytes();
        retry_transient(|| acme.delete(&key)).await.unwrap();
    }
    let remaining = deadline.saturating_duration_since(Instant::now());
    wait::until_async("the emptied database accepts writes", remaining, async || {
        acme.put(b"again", b"v", NO_TTL).await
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
    retry_transient(|| pd.region(key)).await.unwrap()
}

/// Requests above a database's rate limit are told to back off, while other databases are served.
async fn check_rate_limit(cluster: &Cluster, keyspace: KeyspaceId, default_client: &Raw) {
    let (start, _) = bounds(Mode::Raw, keyspace);
    let identity = cluster.identity("tenant/slow");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let busy_error = loop {
        assert!(
            Instant::now() < deadline,
            "the limit of one request per second is not enforced"
        );
        let route = region(cluster, &start).await;
        let store = route.leader.unwrap_or(route.region.replicas[0].store);
        let pd = cluster.pd();
        let address = retry_transient(|| pd.store_address(store)).await.unwrap();
        let connection = channel(&address, Some(&identity), &ChannelOptions::default()).unwrap();

        // Send twenty requests at once, which exceeds the limit of one per second.
        let requests = (0..20).map(|_| {
            let mut stub = TikvClient::new(connection.clone());
            let request = kv::RawGetRequest {
                context: context(&route),
                key: start.clone(),
                ..Default::default()
            };
            async move { stub.raw_get(request).await }
        });
        let results = futures::future::join_all(requests).await;
        let replies = results.into_iter().filter_map(Result::ok);
        let mut region_errors = replies.filter_map(|reply| reply.into_inner().region_error);
        if let Some(busy) = region_errors.find_map(|error| error.server_is_busy) {
            break busy;
        }
    };
    assert!(
        busy_error.reason.contains("`slow`") && busy_error.backoff_ms > 0,
        "{busy_error:?}"
    );
    retry_transient(|| default_client.get(b"k")).await.unwrap();
}

/// A database's limits and permitted identities can be changed. This gives `slow` to `tenant/new`, and
/// revokes its earlier credentials.
async fn check_update(cluster: &Cluster, pd: &Pd) {
    let request = ChangeRequest {
        name: "slow".to_owned(),
        quota_rps: Some(UNLIMITED),
        quota_bytes: None,
        identities: vec!["tenant/new".to_owned()],
        revoke_credentials: true,
        gc_life_time_s: None,
        project: None,
    };
    let changed = wait::until_async("the database is changed", WAIT_TIMEOUT, async || {
        match pd.change_database(&request).await {
            Err(error @ (Error::Invalid(_) | Error::Refused(_))) => panic!("{error}"),
            outcome => outcome,
        }
    })
    .await;
    assert_eq!(changed.quota_rps, UNLIMITED);
    assert_eq!(changed.identities, request.identities.clone());
    let slow = open(cluster, "tenant/new", "slow").await.unwrap();
    assert_eq!(retry_transient(|| slow.get(b"k")).await, Ok(None));
    let with_old_identity = open(cluster, "tenant/slow", "slow").await;
    assert!(
        matches!(with_old_identity, Err(Error::NoKeyspace(_))),
        "{with_old_identity:?}"
    );

    // A built-in database cannot be changed.
    let built_in_change = ChangeRequest {
        name: "iam".to_owned(),
        ..ChangeRequest::default()
    };
    let result = retry_transient(|| pd.change_database(&built_in_change)).await;
    assert!(matches!(result, Err(Error::Invalid(_))), "{result:?}");
}

/// A client can hold back garbage collection only in a database that it may access. Expects the keyspace of
/// `slow`, after [`check_update`].
async fn check_gc_holds(cluster: &Cluster, pd: &Pd, keyspace: KeyspaceId) {
    let now = retry_transient(|| pd.timestamp()).await.unwrap();
    let hold = |ttl_s| HoldRequest {
        keyspace: keyspace.0,
        ts: now,
        service: "a test".to_owned(),
        ttl_s,
    };
    let endpoints = [cluster.pd_address.clone()];
    for (caller, has_access) in [("tenant/new", true), ("tenant/a", false)] {
        let client = Pd::connect(&endpoints, Some(cluster.identity(caller))).unwrap();
        let request = hold(600);
        let held = retry_transient(|| client.set_gc_hold(&request)).await;
        // A hold returns the earliest timestamp that stays readable.
        assert_eq!(
            held.is_ok_and(|readable_from| readable_from <= now),
            has_access,
            "{caller}"
        );
    }
    let held_keyspaces = || async {
        let status = retry_transient(|| pd.status()).await.unwrap();
        let keyspaces = status.keyspaces.into_iter();
        let held = keyspaces.filter(|keyspace| keyspace.held_by == "a test");
        held.map(|keyspace| keyspace.name).collect::<Vec<_>>()
    };
    assert_eq!(held_keyspaces().await, ["slow"]);
    let client = Pd::connect(&endpoints, Some(cluster.identity("tenant/new"))).unwrap();
    // A TTL of 0 releases the hold.
    let request = hold(0);
    retry_transient(|| client.set_gc_hold(&request)).await.unwrap();
    assert_eq!(held_keyspaces().await, Vec::<String>::new());
}

/// Sends a batch of requests for another tenant's keys, as client-go would. Every store must reject them all.
async fn check_foreign_access_is_denied(cluster: &Cluster, keyspace: KeyspaceId) {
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
        wait::until_async(
            &format!("{address} refuses everything"),
            WAIT_TIMEOUT,
            async || count_denied(&connection, &requests).await == Some(requests.len()),
        )
        .await;
    }
}

/// Sends the requests in one batch, plus an empty request that must succeed. Asserts that none of the others
/// is served, and returns how many were denied access to their keyspace. Returns `None` if the stream fails or
/// a response is missing.
async fn count_denied(connection: &Channel, requests: &[Cmd]) -> Option<usize> {
    let empty_request_id = requests.len() as u64;
    let empty = Cmd::Empty(BatchCommandsEmptyRequest::default());
    let commands = requests.iter().cloned().chain([empty]);
    let batch = BatchCommandsRequest {
        request_ids: (0..=empty_request_id).collect(),
        requests: commands.map(|cmd| Request { cmd: Some(cmd) }).collect(),
        ..Default::default()
    };
    let stream = TikvClient::new(connection.clone())
        .batch_commands(tokio_stream::iter([batch]))
        .await;
    let mut responses = stream.ok()?.into_inner();
    let mut response_count = 0;
    let mut denied = 0;
    while let Some(reply) = responses.message().await.ok()? {
        for (id, response) in reply.request_ids.into_iter().zip(reply.responses) {
            response_count += 1;
            if id == empty_request_id {
                assert!(matches!(response.cmd, Some(ResponseCmd::Empty(_))));
                continue;
            }
            // The responses have different types, so inspect their debug text. A request was served if its
            // response has neither a region error nor a denial.
            let text = format!("{:?}", response.cmd);
            let served = text.contains("region_error: None") && !text.contains("has no access");
            assert!(!served, "{text}");
            if text.contains("has no access to the keyspace") {
                denied += 1;
            }
        }
    }
    (response_count == requests.len() + 1).then_some(denied)
}
