//! Resource usage metrics of VMs and nodes. Each node's agent measures them and keeps their history; the
//! server stores none of it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use hearth_service::error::ApiError;
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::agent::guest_call::Request;
use plasmavmc_client::agent::{CountersRequest, HistoryRequest};
use plasmavmc_client::metrics::{Exposition, MAX_HISTORY_S, MetricHistory};
use plasmavmc_store::records::VmRecord;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::App;
use crate::error::invalid;
use crate::lookup::{find_node, find_vm};

const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// Well below Prometheus's default scrape timeout of 10 seconds.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_SCRAPES: usize = 64;
const VM_PAGE_SIZE: u32 = 500;

pub async fn vm_history(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    since_s: u64,
) -> Result<MetricHistory, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.get", project)?;
    let vm = find_vm(&scope, vm).await?.record.value;
    history(app, &vm.placement.node, Some(&vm), since_s).await
}

pub async fn node_history(
    app: &App,
    ctx: &OpContext,
    name: &str,
    since_s: u64,
) -> Result<MetricHistory, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.list")?;
    let snapshot = find_node(store, name).await?;
    history(app, &snapshot.name, None, since_s).await
}

/// Asks the agent of `node` for the history of `vm`, or of the node itself if `vm` is `None`.
async fn history(
    app: &App,
    node: &Name,
    vm: Option<&VmRecord>,
    since_s: u64,
) -> Result<MetricHistory, ApiError> {
    if !(1..=MAX_HISTORY_S).contains(&since_s) {
        return Err(invalid("the history goes back between 1 second and 30 days"));
    }
    let calls = app.hub().node_calls(node).await?;
    let request = Request::History(HistoryRequest { since_s });
    let reply = calls.call(vm, request, HISTORY_TIMEOUT).await?;
    Ok(reply.history.unwrap_or_default().into())
}

/// Returns the current usage of a project's VMs as OpenMetrics text.
pub async fn scrape_project(app: &App, ctx: &OpContext, project: &str) -> Result<String, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.list", project)?;
    let mut vm_ids_by_node: BTreeMap<Name, Vec<String>> = BTreeMap::new();
    let mut after = None;
    loop {
        let (vms, next) = scope
            .store
            .vms_page(scope.project.id, after.as_deref(), VM_PAGE_SIZE)
            .await?;
        for vm in vms.into_iter().map(|view| view.record.value) {
            vm_ids_by_node
                .entry(vm.placement.node)
                .or_default()
                .push(vm.id.to_string());
        }
        let Some(last_id) = next else { break };
        after = Some(last_id.to_string());
    }
    scrape(app, vm_ids_by_node).await
}

/// Returns the current usage of all nodes and their VMs as OpenMetrics text. `node_name` restricts the result
/// to one node.
pub async fn scrape_cluster(app: &App, ctx: &OpContext, node_name: Option<&str>) -> Result<String, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.list")?;
    let nodes = match node_name {
        Some(name) => vec![find_node(store, name).await?],
        None => store.nodes().await?,
    };
    // An empty list of VMs requests all counters of the node.
    let vm_ids_by_node = nodes.into_iter().map(|node| (node.name, Vec::new())).collect();
    scrape(app, vm_ids_by_node).await
}

/// Requests the counters of the listed VMs from each node; an empty list requests all counters. A node that
/// fails contributes no samples and is reported as down in `hearth_node_up`.
async fn scrape(app: &App, vm_ids_by_node: BTreeMap<Name, Vec<String>>) -> Result<String, ApiError> {
    let requests = vm_ids_by_node.into_iter().map(|(node, vm_ids)| {
        let hub = app.hub().clone();
        async move {
            let request = Request::Counters(CountersRequest {
                vm_ids,
                latest_samples: false,
            });
            let ask_node = async {
                let calls = hub.node_calls(&node).await?;
                // The call is addressed to the node, not to one of its VMs.
                calls.call(None, request, SCRAPE_TIMEOUT).await
            };
            let reply = ask_node.await;
            (node, reply)
        }
    });
    let mut replies =
        futures::stream::iter(Vec::from_iter(requests)).buffer_unordered(MAX_CONCURRENT_SCRAPES);

    let mut exposition = Exposition::default();
    let node_up = Family::<Vec<(String, String)>, Gauge>::default();
    while let Some((node, reply)) = replies.next().await {
        let labels = vec![("node".to_owned(), node.to_string())];
        node_up.get_or_create(&labels).set(reply.is_ok().into());
        exposition.add(node.as_str(), reply.unwrap_or_default().counters);
    }

    let mut registry = Registry::default();
    registry.register("hearth_node_up", "Whether the node reported its metrics", node_up);
    registry.register_collector(Box::new(exposition));
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry)
        .map_err(|error| ApiError::internal("encoding metrics", error))?;
    Ok(text)
}
