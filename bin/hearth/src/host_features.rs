//! A node's QEMU, CPU models and optional features, as `hearth node show` and `hearth doctor` print them.

use plasmavmc_client::PlasmaClient;
use plasmavmc_client::host::{NodeHost, VmPlatform};

/// Fetches a node's host features. Returns `None` if the request fails, or if the server or the node's agent
/// is too old to report them.
pub(crate) async fn fetch(client: &PlasmaClient, node: &str) -> Option<NodeHost> {
    let host = client.get_node_host(&node.parse().ok()?).await.ok()?;
    if host.features.is_empty() {
        return None;
    }
    Some(host)
}

/// Returns the host's rows for `hearth node show`.
pub(crate) fn rows(host: &NodeHost) -> Vec<(&'static str, String)> {
    // A name is its chipset followed by a version, such as `pc-q35` and `7.2`.
    let chipset = |name: &str| name.rsplit_once('-').map(|(chipset, _)| chipset.to_owned());
    let by_chipset = host
        .machine_types
        .chunk_by(|first, second| chipset(first) == chipset(second));
    let ranges = by_chipset.map(|types| match types {
        [oldest, .., newest] => format!("{oldest} to {newest}"),
        one => one.concat(),
    });
    let machine_types = Vec::from_iter(ranges).join(", ");

    // Hide versioned models (`FAMILY-vN`) whose family is listed too. The JSON output includes them.
    let is_version_of_listed_family = |model: &str| {
        let Some((family, version)) = model.rsplit_once("-v") else {
            return false;
        };
        version.parse::<u8>().is_ok() && host.cpu_models.iter().any(|known| known == family)
    };
    let models: Vec<&str> = host
        .cpu_models
        .iter()
        .map(String::as_str)
        .filter(|model| !is_version_of_listed_family(model))
        .collect();
    let (available, missing): (Vec<_>, Vec<_>) = host.features.iter().partition(|feature| feature.available);
    let available: Vec<&str> = available.iter().map(|feature| feature.name.as_str()).collect();
    let mut rows = vec![
        ("qemu", host.qemu_version.clone()),
        ("machine types", machine_types),
        ("cpu models", models.join(", ")),
        ("cluster cpu baseline", host.cluster_cpu_baseline.clone()),
        ("agent features", host.agent_features.join(", ")),
        ("host features", available.join(", ")),
    ];
    rows.extend(
        missing
            .iter()
            .map(|feature| ("missing", format!("{}: {}", feature.name, feature.reason))),
    );
    rows
}

/// Returns the platform's rows for `hearth vm show`.
pub(crate) fn vm_rows(platform: &VmPlatform) -> Vec<(&'static str, String)> {
    let version = &platform.qemu_version;
    let qemu = if version.is_empty() {
        String::new()
    } else if platform.confined {
        format!("{version}, confined")
    } else {
        format!("{version}, not confined")
    };
    vec![("machine type", platform.machine_type.clone()), ("qemu", qemu)]
}

/// Returns the effect of a missing feature and how an operator can fix it.
pub(crate) fn remedy(feature: &str) -> &'static str {
    match feature {
        "confinement" => {
            "QEMU can read the node's keys and all disks; run the agent as root, with the packaged systemd unit"
        }
        "cgroup" => {
            "guests have no resource limits; boot with cgroup v2 and run the agent as root, with the packaged systemd unit"
        }
        "vhost-net" => {
            "guest networking is slower; enable KVM, run `modprobe vhost_net` and restart the agent"
        }
        "hyper-v" => "Windows guests are slower; use a kernel with CONFIG_KVM_HYPERV",
        "multiqueue" => "guest networking uses one queue; run the agent as root",
        "iothread" => "disks are slower under heavy load; install QEMU 9.0 or later, such as Debian 13's",
        "direct-io" => "disks are cached twice; move the data directory to a file system such as ext4 or XFS",
        _ => "install the package qemu-system-x86, version 7.2 or later",
    }
}
