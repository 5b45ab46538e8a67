//! Tests that the metrics recorder stores samples in its reserved keyspace, which other identities cannot
//! access.

use std::fmt::Write;
use std::time::Duration;

use crate::common::{Cluster, Options, WAIT_TIMEOUT};
use flaredb_client::{Error, Raw, metrics};
use hearth_service::tasks::Tasks;
use test_env::wait;

/// A metric that every store exports.
const METRIC: &str = "flaredb_sleeping_regions";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_are_recorded_in_a_private_keyspace() {
    let mut cluster = Cluster::start(&Options::default());
    drop(cluster.raw("tenant/a", "DEFAULT").await);

    // No other identity can open the recorder's keyspace.
    let open = |cluster: &Cluster, caller: &str| {
        let pd = cluster.pd_address.clone();
        let identity = cluster.identity(caller);
        async move { Raw::open(&[pd], Some(identity), metrics::KEYSPACE).await }
    };
    for other in ["tenant/a", "service/aegis", "service/plasmavmc"] {
        let result = open(&cluster, other).await;
        assert!(matches!(result, Err(Error::NoKeyspace(_))), "{other}: {result:?}");
    }

    // The recorder stores the samples of all stores, and each metric's description.
    let tasks = Tasks::new();
    flaredb_metrics::run(config(&cluster), tasks.clone())
        .await
        .unwrap();
    let raw = open(&cluster, "service/metrics").await.unwrap();
    wait_for_samples(&raw, 0).await;
    let metadata = metrics::read_metadata(&raw).await.unwrap();
    assert_eq!(metadata[METRIC].kind, "gauge");
    assert!(
        metadata[METRIC].help.starts_with("Hibernating regions"),
        "{metadata:?}"
    );

    // The recorder survives an outage of the placement driver and resumes recording afterwards.
    cluster.pd.kill();
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.pd.start();
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    wait_for_samples(&raw, u64::try_from(now.as_millis()).unwrap()).await;
    tasks.stop("the test is over");
    assert!(tasks.finished(Duration::from_secs(5)).await);
    cluster.assert_alive();
}

fn config(cluster: &Cluster) -> flaredb_metrics::Config {
    let tls = cluster.tls_files("service/metrics");
    let mut text = format!(
        "[service]\nname = \"metrics\"\ndata_dir = \"{}\"\n[tls]\nca = \"{}\"\ncert = \"{}\"\nkey = \"{}\"\n\
         [metrics]\nlisten = \"127.0.0.1:0\"\npd = [\"{}\"]\nperiod_s = 1\n",
        cluster.dir.path().display(),
        tls.ca.display(),
        tls.cert.display(),
        tls.key.display(),
        cluster.pd_address,
    );
    for (number, address) in cluster.store_addresses.iter().enumerate() {
        write!(
            text,
            "[[metrics.scrape]]\nprocess = \"store-{number}\"\naddress = \"{address}\"\n"
        )
        .unwrap();
    }
    toml::from_str(&text).unwrap()
}

/// Waits until each of the three stores has two samples since `since_ms`, in Unix time.
async fn wait_for_samples(raw: &Raw, since_ms: u64) {
    let series =
        wait::until_async(
            "each store has samples",
            WAIT_TIMEOUT,
            async || match metrics::read_samples(raw, METRIC, since_ms).await {
                Ok(series) if series.len() == 3 && series.values().all(|samples| samples.len() >= 2) => {
                    Ok(series)
                }
                other => Err(format!("{other:?}")),
            },
        )
        .await;
    let labels: Vec<_> = series.keys().collect();
    assert_eq!(
        labels,
        [
            "process=\"store-0\"",
            "process=\"store-1\"",
            "process=\"store-2\""
        ]
    );
}
