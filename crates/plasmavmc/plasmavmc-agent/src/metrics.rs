//! The agent's Prometheus metrics. They are computed on each scrape from the agent's existing state.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use hearth_service::health::Health;
use plasmavmc_client::agent::VmState;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::gauge::Gauge;

use crate::node::{DEFAULT_HYPERVISOR, Node};

type Labels = Vec<(String, String)>;

/// Collects the metrics of the node and its guests.
#[derive(Debug)]
struct NodeCollector(Weak<Node>);

impl Collector for NodeCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Some(node) = self.0.upgrade() else {
            return Ok(());
        };
        encode_vm_states(&node, &mut encoder)?;
        encode_memory(&node, &mut encoder)?;
        encode_host_features(&node, &mut encoder)?;
        encode_dropped_packets(&node, &mut encoder)?;

        // An empty list of VMs selects the counters of the node and of all its running VMs.
        let counters = crate::usage::counters(&node, &[]);
        let mut usage = plasmavmc_client::metrics::Exposition::default();
        usage.add(node.config.node.as_str(), counters);
        usage.encode(encoder)
    }
}

fn encode_vm_states(node: &Node, encoder: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
    let name_of = |state: VmState| state.as_str_name().trim_start_matches("VM_STATE_");
    let mut states: BTreeMap<&str, i64> = BTreeMap::new();
    for observed in node.observations.all().values() {
        *states.entry(name_of(observed.state())).or_default() += 1;
    }

    // Export these states even if no VM is in them.
    for state in [VmState::Running, VmState::Stopped, VmState::Failed] {
        states.entry(name_of(state)).or_default();
    }
    let family = Family::<Labels, Gauge>::default();
    for (state, count) in states {
        family
            .get_or_create(&vec![("state".to_owned(), state.to_ascii_lowercase())])
            .set(count);
    }
    let metric = encoder.encode_descriptor(
        "hearth_agent_vms",
        "VMs on this node by observed state",
        None,
        family.metric_type(),
    )?;
    family.encode(metric)
}

fn encode_memory(node: &Node, encoder: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
    let memory = ConstGauge::new(node.status().memory_bytes.cast_signed());
    let metric = encoder.encode_descriptor(
        "hearth_agent_memory_bytes",
        "Memory available to guests",
        None,
        memory.metric_type(),
    )?;
    memory.encode(metric)
}

fn encode_host_features(node: &Node, encoder: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
    let features = Family::<Labels, Gauge>::default();
    let host = node
        .registry
        .get(DEFAULT_HYPERVISOR)
        .ok()
        .and_then(|qemu| qemu.host_info());
    for feature in host.iter().flat_map(|host| &host.features) {
        let labels = vec![("feature".to_owned(), feature.name.to_owned())];
        let is_available = feature.missing.is_none();
        features.get_or_create(&labels).set(is_available.into());
    }
    let help = "Whether new guests get a host feature, such as KVM or confinement";
    let metric =
        encoder.encode_descriptor("hearth_agent_host_feature", help, None, features.metric_type())?;
    features.encode(metric)
}

fn encode_dropped_packets(node: &Node, encoder: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
    let dropped = Family::<Labels, Counter>::default();
    for vm in node.vms.ids() {
        for (reason, packets) in node.dropped_packets(&vm) {
            let labels = vec![
                ("vm".to_owned(), vm.to_string()),
                ("reason".to_owned(), reason.to_owned()),
            ];
            dropped.get_or_create(&labels).inc_by(packets);
        }
    }
    let metric = encoder.encode_descriptor(
        "hearth_agent_dropped_packets",
        "Guest packets dropped by firewall rules",
        None,
        dropped.metric_type(),
    )?;
    dropped.encode(metric)
}

/// Registers the agent's metrics.
pub(crate) fn register(health: &Health, node: &Arc<Node>) {
    let collector = NodeCollector(Arc::downgrade(node));
    health.register(|registry| registry.register_collector(Box::new(collector)));
}
