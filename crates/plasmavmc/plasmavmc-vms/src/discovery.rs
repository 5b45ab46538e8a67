//! A project's guests as scrape targets, in the format of Prometheus's HTTP service discovery.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use hearth_api::Pagination;
use hearth_service::error::ApiError;
use hearth_types::{LabelSelector, MAX_PAGE_SIZE};
use iam_client::OpContext;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::Power;
use serde::Serialize;

use crate::error::invalid;
use crate::{App, vm};

/// One guest.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct GuestTarget {
    /// Its address, as `host:port`.
    targets: Vec<String>,
    /// `project` and `vm`, and `__meta_hearth_*` for relabelling.
    labels: BTreeMap<String, String>,
}

pub async fn targets(
    app: &App,
    ctx: &OpContext,
    project: &str,
    label_selector: Option<&str>,
    port: u16,
) -> Result<Vec<GuestTarget>, ApiError> {
    let selector = label_selector.map(str::parse::<LabelSelector>).transpose();
    let selector = selector.map_err(|error| invalid(format!("invalid `label_selector`: {error}")))?;
    let selector = selector.unwrap_or_default();
    let mut targets = Vec::new();
    let mut page = Pagination::default().default_limit(MAX_PAGE_SIZE);
    loop {
        let (vms, next_page_token) = vm::list(app, ctx, project, &page, &selector).await?;
        targets.extend(
            vms.into_iter()
                .filter_map(|vm| target(&vm.with_addresses_in_use(), port)),
        );
        if next_page_token.is_none() {
            return Ok(targets);
        }
        page.page_token = next_page_token;
    }
}

/// Returns the target of a VM that has an address and should be running. A VM that has crashed or lost its
/// node stays a target, so that its `up` becomes 0 instead of disappearing.
fn target(vm: &VmDetails, port: u16) -> Option<GuestTarget> {
    let was_shut_down = vm.crashed == Some(false);
    if vm.desired_power != Power::On || was_shut_down {
        return None;
    }
    let own_address = vm.address;
    let floating_ip = vm.floating_ips.first().map(|ip| ip.address);
    // A private network has no route from outside.
    let address = match vm.network {
        Some(_) => floating_ip.or(own_address),
        None => own_address.or(floating_ip),
    }?;

    let mut labels = BTreeMap::from([
        ("project".to_owned(), vm.project.to_string()),
        ("vm".to_owned(), vm.name.to_string()),
    ]);
    let mut add_meta = |name: &str, value: Option<String>| {
        labels.extend(value.map(|value| (format!("__meta_hearth_{name}"), value)));
    };
    add_meta("vm_id", Some(vm.id.to_string()));
    add_meta("node", vm.node.clone());
    add_meta("image", Some(vm.image.clone()));
    add_meta("dns_name", Some(vm.dns_name.clone()));
    add_meta("network", vm.network.clone());
    add_meta("address", own_address.map(|address| address.to_string()));
    add_meta("floating_ip", floating_ip.map(|address| address.to_string()));
    for (key, value) in vm.labels.iter() {
        let key = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        add_meta(&format!("label_{key}"), Some(value.to_owned()));
        add_meta(&format!("labelpresent_{key}"), Some("true".to_owned()));
    }
    Some(GuestTarget {
        targets: vec![SocketAddr::new(address, port).to_string()],
        labels,
    })
}
