//! Shows the CPU models, machine types and devices of a node's host.

use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::devices::NodeDevice;
use plasmavmc_client::host::{HostFeature, NodeHost};
use plasmavmc_core::device::HostDevice;
use plasmavmc_core::platform;

use crate::App;
use crate::lookup::find_node;
use crate::placement::platform::hosts;

/// Returns a node's host capabilities, and the CPU models that all nodes support.
pub async fn node_host(app: &App, ctx: &OpContext, name: &str) -> Result<NodeHost, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.list")?;
    let info = find_node(store, name).await?.info.value;
    let host = info.host.unwrap_or_default();
    let nodes = store.nodes().await?;
    let hosts = hosts(&nodes);
    let mut response = NodeHost::default();
    response.qemu_version = host.qemu_version;
    response.machine_types = host.machine_types;
    response.cpu_models = host.cpu_models.into_iter().collect();
    response.devices = host.devices.into_iter().map(node_device).collect();
    response.cpu_vendor = host.cpu_vendor;
    response.cpu_flags = host.cpu_flags.into_iter().collect();
    response.features = host
        .features
        .into_iter()
        .map(|(name, missing)| HostFeature::new(name, missing))
        .collect();
    response.agent_features = info.features.into_iter().collect();
    response.cluster_cpu_models = platform::common_cpu_models(&hosts)
        .into_iter()
        .map(str::to_owned)
        .collect();
    response.cluster_cpu_baseline = platform::cpu_baseline(&hosts).unwrap_or_default().to_owned();
    Ok(response)
}

pub(crate) fn node_device(device: HostDevice) -> NodeDevice {
    let mut response = NodeDevice::default();
    response.bus = if device.is_usb() { "usb" } else { "pci" }.to_owned();
    response.address = device.address;
    response.id = device.id;
    response.description = device.description;
    response.driver = device.driver;
    response.iommu_group = device.iommu_group;
    response.unavailable = device.unavailable;
    response
}
