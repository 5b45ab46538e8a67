//! The latest usage samples of nodes and their VMs, for lists and get responses.
//!
//! Samples are fetched from a node's agent when a request needs them, so an idle cluster sends none. However
//! many requests there are, a node gets one call in each [`MAX_AGE`], and a hung node delays few of them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use hearth_service::error::ApiError;
use hearth_types::Name;
use plasmavmc_client::agent::CountersRequest;
use plasmavmc_client::agent::guest_call::Request;
use plasmavmc_client::current_usage::{self, CurrentUsage, NodeDetails};
use plasmavmc_client::metrics::MetricPoint;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::VmState;
use tokio::time::Instant;

use crate::App;

/// Half of the agents' sampling interval.
const MAX_AGE: Duration = Duration::from_secs(5);
/// How long a request waits for a node. It is then answered without that node's usage.
const FETCH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a node that did not respond is left alone.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The VM id of a node's own sample.
const NODE_ITSELF: &str = "";

/// The samples of one node, by VM id.
type Samples = Arc<HashMap<String, CurrentUsage>>;

#[derive(Default)]
pub(crate) struct UsageCache(Mutex<BTreeMap<Name, Arc<tokio::sync::Mutex<Entry>>>>);

#[derive(Default)]
struct Entry {
    samples: Samples,
    expires_at: Option<Instant>,
}

impl UsageCache {
    async fn samples(&self, app: &App, node: &Name) -> Samples {
        if !app.nodes().is_up_with_feature(node, current_usage::FEATURE) {
            self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(node);
            return Samples::default();
        }
        let entry = {
            let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            entries.entry(node.clone()).or_default().clone()
        };
        // Concurrent requests wait here for one call.
        let mut entry = entry.lock().await;
        if entry
            .expires_at
            .is_none_or(|expires_at| expires_at <= Instant::now())
        {
            let (samples, lifetime) = match tokio::time::timeout(FETCH_TIMEOUT, fetch(app, node)).await {
                Ok(Ok(samples)) => (samples, MAX_AGE),
                Ok(Err(_)) | Err(_) => (Samples::default(), RETRY_DELAY),
            };
            entry.samples = samples;
            entry.expires_at = Some(Instant::now() + lifetime);
        }
        entry.samples.clone()
    }
}

async fn fetch(app: &App, node: &Name) -> Result<Samples, ApiError> {
    let request = Request::Counters(CountersRequest {
        vm_ids: Vec::new(),
        latest_samples: true,
    });
    let calls = app.hub().node_calls(node).await?;
    let reply = calls.call(None, request, FETCH_TIMEOUT).await?;
    let samples = reply.latest_samples.into_iter();
    let samples = samples.map(|(vm_id, point)| (vm_id, MetricPoint::from(point).into()));
    Ok(Arc::new(samples.collect()))
}

/// Returns the samples of those of the named nodes that have any.
pub(crate) async fn samples_by_node(app: &App, names: BTreeSet<&str>) -> HashMap<String, Samples> {
    let Some(cache) = app.usage_cache() else {
        return HashMap::new();
    };
    let nodes = names.into_iter().filter_map(|name| name.parse::<Name>().ok());
    let fetches = nodes.map(|node| async move { (node.to_string(), cache.samples(app, &node).await) });
    join_all(Vec::from_iter(fetches)).await.into_iter().collect()
}

/// Sets the usage of the running VMs. A sample counts only if it comes from the VM's own node.
pub(crate) async fn add_to_vms(app: &App, vms: &mut [VmDetails]) {
    fn running_on(vm: &VmDetails) -> Option<&str> {
        vm.node.as_deref().filter(|_| vm.state == VmState::Running)
    }
    let samples = samples_by_node(app, vms.iter().filter_map(running_on).collect()).await;
    for vm in vms {
        let of_node = running_on(vm).and_then(|node| samples.get(node));
        vm.usage = of_node.and_then(|samples| samples.get(&vm.id.to_string()).cloned());
    }
}

pub(crate) async fn add_to_nodes(app: &App, nodes: &mut [NodeDetails]) {
    let names = nodes.iter().map(|details| details.node.name.as_str()).collect();
    let samples = samples_by_node(app, names).await;
    for details in nodes {
        let of_node = samples.get(&details.node.name);
        details.usage = of_node.and_then(|samples| samples.get(NODE_ITSELF).cloned());
    }
}
