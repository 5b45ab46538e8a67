//! Storage format of the platform's metrics, which the recorder (`flaredb-metrics`) writes to the reserved
//! keyspace `metrics`. All keys are raw and expire by TTL.
//!
//! ```text
//!   key                     value
//!   METRIC \0 BEGIN NODE    a block: a few minutes of one metric on one node (BEGIN: Unix ms, 8 bytes)
//!   \0 METRIC               the metric's type and help text
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use hearth_service::format::Format;
use prost::Message;

use crate::{Error, Pair, Raw, Result};

#[expect(deprecated, reason = "former names stay at their paths")]
pub use crate::deprecated::{Meaning, course, names};

/// The keyspace's name.
pub const KEYSPACE: &str = "metrics";
/// Maximum time between the start of a block and its last sample.
pub const BLOCK_MS: u64 = 300_000;
/// Maximum number of blocks that one query reads: enough for three nodes and one month.
const MAX_BLOCKS: usize = 30_000;

/// The byte after a metric's name in a block's key, and before the name in the key of its metadata.
const SEPARATOR: u8 = 0;
/// The byte that follows `SEPARATOR`. In its place, it gives the exclusive end of a scan.
const AFTER_SEPARATOR: u8 = SEPARATOR + 1;

const FORMAT: Format = Format::new("a stored metric", 1);

/// Field 15 of every stored value is reserved for its format version. Version 1 leaves it out.
#[derive(Message)]
struct Versioned {
    #[prost(uint64, tag = "15")]
    version: u64,
}

/// A metric's type and help text. This is a stored format: only add fields, with new tags.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct MetricMetadata {
    /// `counter`, `gauge`, `histogram` ...
    #[prost(string, tag = "1")]
    pub kind: String,
    /// A one-sentence description.
    #[prost(string, tag = "2")]
    pub help: String,
}

/// Samples of one metric. This is a stored format: only add fields, with new tags.
#[derive(Clone, PartialEq, Message)]
pub struct Block {
    /// Sample times, in Unix milliseconds. All series share them.
    #[prost(uint64, repeated, tag = "1")]
    times_ms: Vec<u64>,
    #[prost(message, repeated, tag = "2")]
    series: Vec<Series>,
}

#[derive(Clone, PartialEq, Message)]
struct Series {
    #[prost(string, tag = "1")]
    labels: String,
    /// One value per entry of `times_ms`. NaN marks a missing sample; trailing missing samples are omitted.
    #[prost(double, repeated, tag = "2")]
    values: Vec<f64>,
}

impl Block {
    /// Adds a sample. Samples with the same time must be added consecutively.
    pub fn add(&mut self, at_ms: u64, labels: &str, value: f64) {
        if self.times_ms.last() != Some(&at_ms) {
            self.times_ms.push(at_ms);
        }
        let time_index = self.times_ms.len() - 1;
        let series_index = self.series.iter().position(|series| series.labels == labels);
        let series_index = series_index.unwrap_or_else(|| {
            self.series.push(Series {
                labels: labels.to_owned(),
                values: Vec::new(),
            });
            self.series.len() - 1
        });
        if let Some(series) = self.series.get_mut(series_index) {
            // Mark the earlier times at which this series had no sample.
            series.values.resize(time_index, f64::NAN);
            series.values.push(value);
        }
    }

    /// Encodes the block as the key-value pair that is stored.
    pub fn pair(&self, metric: &str, begin_ms: u64, node: &str) -> Pair {
        let key = [block_key(metric, begin_ms).as_slice(), node.as_bytes()].concat();
        Pair {
            key: key.into(),
            value: self.encode_to_vec().into(),
        }
    }
}

impl MetricMetadata {
    /// Encodes the metadata as the key-value pair that is stored.
    pub fn pair(&self, metric: &str) -> Pair {
        Pair {
            key: [[SEPARATOR].as_slice(), metric.as_bytes()].concat().into(),
            value: self.encode_to_vec().into(),
        }
    }
}

fn block_key(metric: &str, begin_ms: u64) -> Vec<u8> {
    [metric.as_bytes(), &[SEPARATOR], &begin_ms.to_be_bytes()].concat()
}

/// Decodes a stored value, and fails if a later release wrote it in a newer format.
fn decode<T: Message + Default>(value: Bytes) -> Result<T> {
    // A value that cannot be decoded at all passes the version check, and is rejected in the last step.
    let version = Versioned::decode(value.clone()).map_or(1, |stored| stored.version);
    // The error of a version check can name where the value is stored, which is not known here.
    let no_location = "";
    FORMAT
        .check(no_location, version)
        .map_err(|error| Error::Invalid(error.to_string()))?;
    T::decode(value).map_err(|_| Error::Invalid("cannot read a stored metric".to_owned()))
}

/// Returns the metadata of all recorded metrics, by name.
#[hearth_service::boxed]
pub async fn read_metadata(raw: &Raw) -> Result<BTreeMap<String, MetricMetadata>> {
    let pairs = raw.scan(&[SEPARATOR], &[AFTER_SEPARATOR], MAX_BLOCKS).await?;
    let decode_entry = |pair: Pair| -> Result<_> {
        let after_separator = pair.key.get(1..).unwrap_or_default();
        let name = String::from_utf8_lossy(after_separator).into_owned();
        Ok((name, decode(pair.value)?))
    };
    pairs.into_iter().map(decode_entry).collect()
}

/// Returns a metric's samples since `since_ms`, grouped by labels. Each sample is a time in Unix milliseconds
/// and a value.
#[hearth_service::boxed]
pub async fn read_samples(
    raw: &Raw,
    metric: &str,
    since_ms: u64,
) -> Result<BTreeMap<String, Vec<(u64, f64)>>> {
    // A block that began before `since_ms` can still hold later samples.
    let begin = block_key(metric, since_ms.saturating_sub(BLOCK_MS));
    let end = [metric.as_bytes(), &[AFTER_SEPARATOR]].concat();
    let mut samples_by_labels: BTreeMap<String, Vec<(u64, f64)>> = BTreeMap::new();
    for pair in raw.scan(&begin, &end, MAX_BLOCKS).await? {
        let block: Block = decode(pair.value)?;
        for series in block.series {
            let samples = block.times_ms.iter().copied().zip(series.values);
            let in_range = samples.filter(|(time_ms, value)| *time_ms >= since_ms && !value.is_nan());
            samples_by_labels
                .entry(series.labels)
                .or_default()
                .extend(in_range);
        }
    }
    samples_by_labels.retain(|_, samples| !samples.is_empty());
    Ok(samples_by_labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_a_block_share_its_times() {
        let mut block = Block::default();
        block.add(10, "a", 1.0);
        block.add(20, "a", 2.0);
        block.add(20, "b", 5.0);
        block.add(30, "b", 6.0);
        let decoded: Block = decode(block.pair("m", 10, "node01").value).unwrap();
        assert_eq!(decoded.times_ms, [10, 20, 30]);
        assert_eq!(decoded.series[0].values, [1.0, 2.0]);
        assert!(decoded.series[1].values[0].is_nan());
        assert_eq!(decoded.series[1].values[1..], [5.0, 6.0]);
        // The blocks of a metric are adjacent in key order, and sorted by time.
        let key = |metric, begin_ms| block.pair(metric, begin_ms, "").key;
        assert!(key("m", 1) < key("m", 256));
        assert!(key("m", u64::MAX) < key("m_total", 0));
    }

    #[test]
    fn a_newer_format_is_refused() {
        let error = decode::<Block>(Versioned { version: 2 }.encode_to_vec().into()).unwrap_err();
        assert!(error.to_string().contains("has format version 2"), "{error}");
    }
}
