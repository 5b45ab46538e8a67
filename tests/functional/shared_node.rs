//! Small scenarios that inspect no guest from the inside. They run one after the other on the same node.
//!
//! Covers: hearth, hearth-service, hearth-types, plasmavmc-client, iam-client, plasmavmc-image,
//! plasmavmc-hub::images, plasmavmc-agent::images, plasmavmc-vms::image, plasmavmc-store::image,
//! hearth::image, plasmavmc-agent::transfer, plasmavmc-hypervisor::kvm, plasmavmc-agent::vm,
//! plasmavmc-core::schedule, plasmavmc-agent::capacity, plasmavmc-store::node

use anyhow::{Context, Result};
use hearth_tests::Platform;

use super::{command_line, images, overcommit, suspend, vm_import};

#[test]
fn cli_images_suspension_and_overcommit_work_on_one_node() -> Result<()> {
    Platform::light_scenario(&[images::NEED], |platform| {
        command_line::check_closed_pipe(platform).context("a closed pipe")?;
        platform.up("--nodes 1 --no-first-vm")?;
        command_line::check_remote_and_scripted_use(platform).context("the command line")?;
        images::check_mirror_import_and_visibility(platform).context("images")?;
        vm_import::check_split_and_preallocated_disk_import(platform).context("disk formats")?;
        suspend::a_guest_that_suspends_itself_is_woken(platform).context("suspension")?;
        overcommit::stopped_vms_release_their_node_and_start_only_where_they_fit(platform)
            .context("overcommit")
    })
}
