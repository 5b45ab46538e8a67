//! Tests that an oversized request fails without affecting others, and that an oversized response is paged.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_client::{Mode, Pair};

use crate::common::v1::{Request, Response, V1Client, batch, check_region_error, retry_until_ok};
use crate::common::{Cluster, Options, retry_transient};

const NO_TTL: u64 = 0;

/// An oversized value or an unknown command does not affect other requests on its stream. A request for too
/// many splits is rejected.
pub(crate) async fn check_request_limits(cluster: &Cluster) {
    let client = V1Client::connect(cluster, &cluster.v1_raw_address, Mode::Raw, None).await;

    // Send one batch: a put of 20 MiB, an unknown command, and a small put that must succeed.
    let (too_large_error, unknown_response) = retry_until_ok(|| async {
        let (store, context) = client.locate(b"big").await?;
        let put = |bytes| {
            Some(Request::RawPut(kv::RawPutRequest {
                context: context.clone(),
                key: "big".into(),
                value: vec![0; bytes].into(),
                ..Default::default()
            }))
        };
        let unknown_command = None;
        let responses = batch(store, vec![put(20 << 20), unknown_command, put(1)]).await?;
        let [
            Some(Response::RawPut(huge)),
            unknown,
            Some(Response::RawPut(small)),
        ] = &responses[..]
        else {
            panic!("{responses:?}");
        };
        check_region_error(&small.region_error)?;
        Ok((huge.region_error.clone().unwrap(), unknown.clone()))
    })
    .await;
    assert!(
        too_large_error.raft_entry_too_large.is_some() && too_large_error.message.contains("too large"),
        "{too_large_error:?}"
    );
    assert_eq!(unknown_response, None);

    // Ask for 2000 splits, which is above the limit on a database's regions.
    let split_message = retry_until_ok(|| async {
        let (mut store, context) = client.locate(b"b").await?;
        let request = kv::SplitRegionRequest {
            context,
            split_keys: (0..2_000).map(|number| format!("b{number}").into()).collect(),
            ..Default::default()
        };
        let error = store.split_region(request).await?.into_inner().region_error;
        match error {
            // A store reports a refused split as this region error, because clients retry all the others.
            Some(error) if error.raft_entry_too_large.is_some() => Ok(error.message),
            other => {
                // Retry any other region error. If the split succeeded, the empty message fails the test.
                check_region_error(&other)?;
                Ok(String::new())
            }
        }
    })
    .await;
    assert!(split_message.contains("at most 1024 regions"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_beyond_one_response_is_paged_by_region() {
    if test_env::requires_full("scans of more than one response") {
        return;
    }
    let mut cluster = Cluster::start(&Options::default());
    let raw = cluster.raw("tenant/a", "DEFAULT").await;
    let pair = |number: u32| Pair {
        key: Bytes::copy_from_slice(&number.to_be_bytes()),
        value: Bytes::new(),
    };
    // One response holds at most 65 536 pairs.
    let pairs: Vec<Pair> = (0..70_000).map(pair).collect();
    retry_transient(|| raw.put_all(&pairs, NO_TTL)).await.unwrap();
    let client = V1Client::connect(&cluster, &cluster.v1_raw_address, Mode::Raw, None).await;
    assert_eq!(client.regions().await.len(), 1);

    // The store splits the region, so that the client gets all pairs in several responses.
    let scanned = client.all().await;
    assert!(
        scanned
            .iter()
            .map(|(key, _)| key)
            .eq(pairs.iter().map(|pair| &pair.key))
    );
    assert!(client.regions().await.len() > 1);
    cluster.assert_alive();
}
