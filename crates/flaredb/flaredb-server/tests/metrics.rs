//! Tests that the metrics recorder stores samples in its reserved keyspace, which other identities cannot
//! access.

use std::fmt::Write;
use std::time::Duration;

use crate::common::{Cluster, Options, PATIENCE};
use flaredb_client::{Error, Raw, metrics};
use hearth_service::tasks::Tasks;
use test_env::wait;

/// A metric that every store exports.
const METRIC: &str = "flaredb_sleeping_regions";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_are_kept_where_nobody_else_reaches_them() {
    let mut cluster = Cluster::start(&Options::default());
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let open = |cluster: &Cluster, who: &str| {
        let pd = cluster.pd_address.clone();
        let identity = cluster.identity(who);
        async move { Raw::open(&[pd], Some(identity), metrics::KEYSPACE).await }
    };
    for other in ["tenant/a", "service/aegis", "service/plasmavmc"] {
        let refused = open(&cluster, other).await;
        assert!(
            matches!(refused, Err(Error::NoKeyspace(_))),
            "{other}: {refused:?}"
        );
    }

    let tasks = Tasks::new();
    flaredb_metrics::run(config(&cluster), tasks.clone())
        .await
        .unwrap();
    let raw = open(&cluster, "service/metrics").await.unwrap();
    samples(&raw, 0).await;
    let names = metrics::names(&raw).await.unwrap();
    assert_eq!(names[METRIC].kind, "gauge");
    assert!(names[METRIC].help.starts_with("Hibernating regions"), "{names:?}");

    // The recorder survives an outage of the placement driver and resumes recording afterwards.
    cluster.pd.kill();
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.pd.start();
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    samples(&raw, u64::try_from(now.as_millis()).unwrap()).await;
    tasks.stop("the test is over");
    assert!(tasks.finished(Duration::from_secs(5)).await);
    cluster.assert_alive();
}

fn config(cluster: &Cluster) -> flaredb_metrics::Config {
    let tls = cluster.files("service/metrics");
    let mut text = format!(
        "[service]\nname = \"metrics\"\ndata_dir = \"{}\"\n[tls]\nca = \"{}\"\ncert = \"{}\"\nkey = \"{}\"\n\
         [metrics]\nlisten = \"127.0.0.1:0\"\npd = [\"{}\"]\nperiod_s = 1\n",
        cluster.folder.path().display(),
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

/// Waits until each store has two samples since `since_ms`.
async fn samples(raw: &Raw, since_ms: u64) {
    let found = wait::until_async(
        "each store has samples",
        PATIENCE,
        async || match metrics::course(raw, METRIC, since_ms).await {
            Ok(found) if found.len() == 3 && found.values().all(|samples| samples.len() >= 2) => Ok(found),
            other => Err(format!("{other:?}")),
        },
    )
    .await;
    let labels: Vec<_> = found.keys().collect();
    assert_eq!(
        labels,
        [
            "process=\"store-0\"",
            "process=\"store-1\"",
            "process=\"store-2\""
        ]
    );
}
