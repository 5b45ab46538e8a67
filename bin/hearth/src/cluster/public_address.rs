//! Checks that this machine can hold the cluster's floating address.

use anyhow::Result;
use hearth_lan::{Link, LinkError};
use hearth_node::NodeSpec;
use hearth_service::tasks::chain;
use hearth_types::ErrorKind;

use crate::failure::fail;

/// Fails if the node's API proxy could not add `public.address` to the node's interface.
pub(crate) fn check(spec: &NodeSpec) -> Result<()> {
    let (Some(own_address), Some(public_address)) = (spec.address, spec.public.address) else {
        return Ok(());
    };
    if !spec.runs("api") {
        return Ok(());
    }
    let link = Link::find(own_address, public_address);
    if let Err(error) = link.and_then(|_| hearth_lan::check_not_local(public_address)) {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!("invalid `public.address`: {}", chain(&error)),
            "choose an unused address in the subnet that all control-plane nodes share",
        ));
    }
    if !nix::unistd::geteuid().is_root() {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("cannot use `public.address`: {}", LinkError::NotPermitted),
            "run the node as root, or set `public.name` to a DNS name of all control-plane nodes",
        ));
    }
    Ok(())
}
