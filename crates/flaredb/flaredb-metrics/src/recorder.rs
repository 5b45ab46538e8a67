//! The loop that scrapes the node's processes and writes their samples to FlareDB.
//!
//! A block holds one metric's samples for a period of [`BLOCK_MS`], and is stored as one value.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use flaredb_client::metrics::{BLOCK_MS, Block, KEYSPACE, MetricMetadata};
use flaredb_client::{Error, Raw};
use futures::future::join_all;
use hearth_service::client::{AddressError, ChannelOptions, channel};
use hearth_service::clock::now_ms;
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use http_body_util::{BodyExt, Limited};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::budget::Budget;
use crate::config::{Config, Scrape};
use crate::text::{Line, parse_lines};

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a scrape response.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// Below this much free disk space, no samples are stored. The remaining space is left to the cluster, so
/// that an administrator can still sign in and delete data.
const MIN_FREE_BYTES: u64 = 128 << 20;
/// Keep-alive pings can be rare: by default each connection is used for a scrape twice a minute, and that
/// reveals a broken connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3_600);

/// One metric's samples from all processes in one scrape.
struct ScrapedMetric {
    metadata: MetricMetadata,
    /// The labels and the value of each series.
    samples: Vec<(String, f64)>,
}

/// Holds the connections to the scrape targets, and the blocks that are being filled.
pub(crate) struct Recorder {
    node_name: String,
    /// The name of each process to scrape, and the connection to it.
    processes: Vec<(String, Channel)>,
    pd: Vec<String>,
    identity: Identity,
    period: Duration,
    ttl_s: u64,
    /// The current block of each metric, with the samples since `block_begin_ms`.
    blocks: BTreeMap<String, Block>,
    /// The type and help text of the metrics for which they have not been written yet in this block period.
    pending_metadata: BTreeMap<String, MetricMetadata>,
    block_begin_ms: u64,
    /// Limits the series that are recorded, to stay within `max_size_mib`.
    budget: Budget,
    has_warned_of_size_limit: bool,
    data_dir: PathBuf,
}

impl Recorder {
    pub(crate) fn new(config: &Config, identity: Identity) -> Result<Recorder, AddressError> {
        let options = ChannelOptions {
            timeout: Some(SCRAPE_TIMEOUT),
            keep_alive: KEEP_ALIVE_INTERVAL,
            ..ChannelOptions::default()
        };
        let connect_target = |scrape: &Scrape| -> Result<_, AddressError> {
            let connection = channel(&scrape.address, Some(&identity), &options)?;
            Ok((scrape.process.clone(), connection))
        };
        let metrics = &config.metrics;
        let period_s = metrics.period_s.max(1);
        let ttl_s = metrics.keep_days.max(1).saturating_mul(24 * 3_600);
        Ok(Recorder {
            node_name: config.service.name.clone(),
            processes: metrics
                .scrape
                .iter()
                .map(connect_target)
                .collect::<Result<_, _>>()?,
            pd: metrics.pd.clone(),
            identity,
            period: Duration::from_secs(period_s),
            ttl_s,
            blocks: BTreeMap::new(),
            pending_metadata: BTreeMap::new(),
            block_begin_ms: 0,
            budget: Budget::new(metrics.max_size_mib.saturating_mul(1 << 20), ttl_s, period_s),
            has_warned_of_size_limit: false,
            data_dir: config.service.data_dir.clone(),
        })
    }

    pub(crate) async fn run(mut self, tasks: &Tasks) {
        let mut ticks = interval(self.period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // `flush` opens the database on first use.
        let mut database = None;
        let mut last_error: Option<String> = None;
        loop {
            tokio::select! {
                () = tasks.stopping() => return,
                _ = ticks.tick() => {}
            }
            let disk = nix::sys::statvfs::statvfs(&self.data_dir);
            let is_disk_nearly_full =
                disk.is_ok_and(|disk| disk.blocks_available() * disk.fragment_size() < MIN_FREE_BYTES);
            if is_disk_nearly_full {
                continue;
            }
            self.scrape_all().await;
            let result = tokio::select! {
                () = tasks.stopping() => return,
                result = self.flush(&mut database) => result,
            };

            // Log an error only once while it repeats.
            let error = result.err().map(|error| error.to_string());
            if error != last_error
                && let Some(error_text) = &error
            {
                tracing::warn!(why = error_text.as_str(), "cannot store metrics");
            }
            last_error = error;
        }
    }

    /// Scrapes every process once and adds the samples to the current blocks.
    async fn scrape_all(&mut self) {
        let fetches = self
            .processes
            .iter()
            .map(|(_, connection)| fetch_metrics(connection.clone()));
        let texts = join_all(fetches).await;
        let now_ms = now_ms();
        // A new block period also starts if the clock has jumped back by that much.
        if now_ms.abs_diff(self.block_begin_ms) >= BLOCK_MS {
            self.block_begin_ms = now_ms;
            self.blocks.clear();
            self.pending_metadata.clear();
            self.budget.start_block();
        }

        let mut metrics: Vec<_> = self.group_by_metric(&texts).into_iter().collect();
        // Add the smallest metrics first, so that the size limit drops the series of the largest.
        metrics.sort_by_key(|(_, scraped)| scraped.samples.len());
        for (metric, ScrapedMetric { metadata, samples }) in metrics {
            for (labels, value) in samples {
                self.add(metric, &metadata, &labels, now_ms, value);
            }
        }
    }

    /// Parses the responses, given in the order of `self.processes`, and labels each sample with its process.
    fn group_by_metric<'a>(&self, texts: &'a [Option<String>]) -> BTreeMap<&'a str, ScrapedMetric> {
        let mut metrics: BTreeMap<&str, ScrapedMetric> = BTreeMap::new();
        for ((process, _), text) in self.processes.iter().zip(texts) {
            let Some(text) = text else {
                tracing::debug!(process, "does not show its metrics");
                continue;
            };
            // The `HELP` and `TYPE` lines of a metric precede its samples.
            let mut metadata = MetricMetadata::default();
            for line in parse_lines(text) {
                match line {
                    Line::Help(_, help) => metadata.help = help.to_owned(),
                    Line::Kind(_, kind) => metadata.kind = kind.to_owned(),
                    // Skip labelled counters that are zero. Most of them, such as one per method and status,
                    // never count anything.
                    Line::Sample(_, labels, 0.0) if !labels.is_empty() && metadata.kind == "counter" => {}
                    Line::Sample(metric, labels, value) => {
                        let comma = if labels.is_empty() { "" } else { "," };
                        let scraped = metrics.entry(metric).or_insert_with(|| ScrapedMetric {
                            metadata: metadata.clone(),
                            samples: Vec::new(),
                        });
                        scraped
                            .samples
                            .push((format!("process=\"{process}\"{comma}{labels}"), value));
                    }
                }
            }
        }
        metrics
    }

    fn add(&mut self, metric: &str, metadata: &MetricMetadata, labels: &str, at_ms: u64, value: f64) {
        if !self.budget.admit(metric, labels) {
            if !self.has_warned_of_size_limit {
                self.has_warned_of_size_limit = true;
                tracing::warn!(
                    metric,
                    "some series are not stored; raise `max_size_mib`, or lower `keep_days`"
                );
            }
            return;
        }
        if !self.blocks.contains_key(metric) {
            self.pending_metadata.insert(metric.to_owned(), metadata.clone());
        }
        self.blocks
            .entry(metric.to_owned())
            .or_default()
            .add(at_ms, labels, value);
    }

    /// Overwrites the stored copies of the current blocks, and writes the pending metadata.
    async fn flush(&mut self, database: &mut Option<Raw>) -> Result<(), Error> {
        let raw = match database {
            Some(raw) => raw,
            None => database.insert(Raw::open(&self.pd, Some(self.identity.clone()), KEYSPACE).await?),
        };
        let metadata_pairs = self
            .pending_metadata
            .iter()
            .map(|(metric, metadata)| metadata.pair(metric));
        let block_pairs = self
            .blocks
            .iter()
            .map(|(metric, block)| block.pair(metric, self.block_begin_ms, &self.node_name));
        let pairs: Vec<_> = metadata_pairs.chain(block_pairs).collect();
        raw.put_all(&pairs, self.ttl_s).await?;
        self.pending_metadata.clear();
        Ok(())
    }
}

/// Fetches a process's `/metrics`. Returns `None` if the request fails or times out.
async fn fetch_metrics(connection: Channel) -> Option<String> {
    let request = http::Request::get("/metrics")
        .body(tonic::body::Body::empty())
        .ok()?;
    let fetch_body = async {
        let response = connection.oneshot(request).await.ok()?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.ok()?;
        head.status.is_success().then(|| body.to_bytes())
    };
    let Ok(Some(bytes)) = timeout(SCRAPE_TIMEOUT, fetch_body).await else {
        return None;
    };
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
