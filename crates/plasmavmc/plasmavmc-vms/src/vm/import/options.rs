//! Maps the options of an imported VM and of its devices. One that Hearth does not accept is dropped with a
//! warning, and does not stop the import.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use hearth_service::error::ApiError;
use hearth_types::Labels;
use plasmavmc_client::disks::DiskOptions;
use plasmavmc_client::nics::NicCreate;
use plasmavmc_core::nic::{MTU_RANGE, RATE_RANGE};
use plasmavmc_image::vm::{Disk, Nic, VmOptions};

use super::plan::ImportPlan;
use crate::Scope;
use crate::vm::disk_list::{BYTES_PER_SECOND_RANGE, MIN_IOPS};
use crate::vm::settings::MAX_STOP_TIMEOUT_S;
use crate::vm::validate::{MAX_START_DELAY_S, MAX_START_ORDER};

pub(super) const UNFINALIZED: &str = "which need `hearth cluster upgrade --finalize`";

impl ImportPlan {
    pub(super) async fn keep_vm_options(
        &mut self,
        scope: &Scope<'_>,
        options: &VmOptions,
    ) -> Result<(), ApiError> {
        self.config.settings.start_order =
            self.within("the start order", options.start_order, 0..=MAX_START_ORDER);
        self.config.settings.start_delay_s =
            self.within("the start delay", options.start_delay_s, 0..=MAX_START_DELAY_S);
        self.config.settings.shutdown_timeout_s = self.within(
            "the shutdown timeout",
            options.shutdown_timeout_s,
            1..=MAX_STOP_TIMEOUT_S,
        );
        self.config.description.clone_from(&options.notes);
        for tag in &options.tags {
            self.keep_tag(tag);
        }
        if let Some(model) = &options.cpu_model {
            self.keep_cpu_model(scope, model).await?;
        }
        Ok(())
    }

    /// Returns `value` if it is in `allowed`. Otherwise warns about the setting that `name` describes.
    fn within<T: PartialOrd + std::fmt::Display>(
        &mut self,
        name: &str,
        value: Option<T>,
        allowed: RangeInclusive<T>,
    ) -> Option<T> {
        let value = value?;
        if !allowed.contains(&value) {
            let (min, max) = allowed.into_inner();
            self.warn(format!(
                "not kept: {name}, because {value} is not within {min} to {max}"
            ));
            return None;
        }
        Some(value)
    }

    /// A tag becomes a label with an empty value.
    fn keep_tag(&mut self, tag: &str) {
        let mut labels = BTreeMap::from(self.config.labels.clone());
        labels.insert(tag.to_ascii_lowercase(), String::new());
        match Labels::try_from(labels) {
            Ok(labels) => self.config.labels = labels,
            Err(error) => self.warn(format!("not kept: a tag, because {:.200}", error.to_string())),
        }
    }

    async fn keep_cpu_model(&mut self, scope: &Scope<'_>, model: &str) -> Result<(), ApiError> {
        let nodes = scope.store.nodes().await?;
        let mut hosts = nodes.iter().filter_map(|node| node.info.value.host.as_ref());
        if model == "host" || hosts.any(|host| host.cpu_models.contains(model)) {
            self.config.settings.cpu_model = Some(model.to_owned());
        } else {
            self.warn(format!(
                "not kept: the CPU model `{model:.64}`, which no node has"
            ));
        }
        Ok(())
    }

    pub(super) fn keep_disk_options(&mut self, disk: &Disk) -> DiskOptions {
        let name = &disk.name;
        let mut options = DiskOptions::default();
        if !self.has_disk_lists {
            if disk.options != Default::default() {
                self.warn(format!(
                    "not kept: the boot index and limits of disk {name}, {UNFINALIZED}"
                ));
            }
            return options;
        }
        options.boot_index = disk.options.boot_index;
        let label = format!("the limit on the operations per second of disk {name}");
        options.max_iops = self.within(&label, disk.options.max_iops, MIN_IOPS..=u32::MAX);
        let label = format!("the limit on the bytes per second of disk {name}");
        options.max_bytes_per_second =
            self.within(&label, disk.options.max_bytes_per_second, BYTES_PER_SECOND_RANGE);
        options
    }

    pub(super) fn keep_nic_options(&mut self, nic: &Nic, has_routed_node: bool, request: &mut NicCreate) {
        let Nic { name, options, .. } = nic;
        if !has_routed_node {
            let rate = options.ingress_bits_per_second.or(options.egress_bits_per_second);
            if options.mtu.is_some() || rate.is_some() {
                self.warn(format!(
                    "not kept: the MTU and rate limits of NIC {name}, which need routed networking"
                ));
            }
            return;
        }
        request.mtu = self.within(&format!("the MTU of NIC {name}"), options.mtu, MTU_RANGE);
        let label = |direction| format!("the limit on the bits per second {direction} NIC {name}");
        request.ingress_bits_per_second =
            self.within(&label("to"), options.ingress_bits_per_second, RATE_RANGE);
        request.egress_bits_per_second =
            self.within(&label("from"), options.egress_bits_per_second, RATE_RANGE);
    }

    /// Keeps the generation ID of a VM that only moves. A copy gets a new one.
    pub(super) fn keep_generation_id(&mut self, options: &VmOptions, keeps_identity: bool) {
        let Some(text) = &options.generation_id else {
            return;
        };
        if !self.has_disk_lists {
            self.warn(format!("not kept: VM generation IDs, {UNFINALIZED}"));
        } else if keeps_identity {
            self.generation_id = text.parse().ok();
        }
    }
}
