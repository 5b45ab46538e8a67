//! Removes a machine from the cluster. Its data is first moved to the other machines. Then its Chainfire
//! member and its FlareDB store are removed, and its certificates are revoked.
//!
//! A *witness* is a control-plane node that only votes, and has neither guests nor images.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};

use chainfire_client::Retry;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::{OpContext, ResourceRef};

use crate::app::{App, unknown_node};
use crate::evacuate::Evacuation;

/// Returns whether the host of any of `urls` is `address`.
fn any_url_has_address(urls: &[String], address: IpAddr) -> bool {
    urls.iter()
        .filter_map(|url| url.split_once("://"))
        .filter_map(|(_, rest)| rest.parse::<SocketAddr>().ok())
        .any(|socket_address| socket_address.ip() == address)
}

fn member_error(node: &Name, kind: ErrorKind, cause: &dyn Display) -> ApiError {
    let message = format!("cannot remove the Chainfire member of `{node}`: {cause}");
    if kind == ErrorKind::NotFound {
        // Clients take 404 to mean that the machine is gone, but its certificates are still valid.
        return ApiError::new(ErrorKind::Unavailable, message)
            .hint("the members have just changed; repeat the request");
    }
    ApiError::new(kind, message)
        .hint("first start the control-plane nodes that are down; the remaining members must keep a quorum")
}

impl App {
    /// Removes a machine permanently. The record is deleted last, in the same transaction that revokes the
    /// certificates, so an interrupted removal can be repeated.
    pub(crate) async fn remove(&self, ctx: &OpContext, node: &Name) -> Result<(), ApiError> {
        // PlasmaVMC has checked the permission of the user who asked it to remove the node.
        if !ctx.actor().is_service("plasmavmc") {
            ctx.check("vmc.node.update", &ResourceRef::Root)?;
        }
        if *node == self.config.node {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("node `{node}` is serving this request and cannot remove itself"),
            )
            .hint("run the command on another control-plane node"));
        }
        let mut retry = Retry::new();
        loop {
            retry.attempt().await?;
            let stored = self
                .store
                .machine(node)
                .await?
                .ok_or_else(|| unknown_node(node))?;

            if stored.value.roles.has_control_plane() && !self.has_other_control_plane_node(node).await? {
                return Err(ApiError::new(
                    ErrorKind::FailedPrecondition,
                    format!("`{node}` is the last control-plane node, and a witness cannot replace it"),
                )
                .hint("join another control-plane node first"));
            }

            // A machine that was only invited has no address, and holds neither data nor a vote.
            if stored.value.roles.has_control_plane()
                && let Some(address) = stored.value.address()
            {
                let evacuation = Evacuation::new(self, node, address).await?;
                let has_images = !stored.value.roles.is_witness();
                evacuation.drain(has_images).await?;
                self.remove_chainfire_member(node, address).await?;
                evacuation.finish().await?;
            }

            // If the record has changed since it was read, nothing is removed and the loop starts over.
            let is_removed = self.store.remove(node, &stored).await?;
            if is_removed {
                tracing::info!(%node, machine = stored.value.machine, by = ctx.actor().name(), "machine removed");
                return Ok(());
            }
        }
    }

    /// Returns whether a control-plane machine other than `node` exists that is not just a witness.
    async fn has_other_control_plane_node(&self, node: &Name) -> Result<bool, ApiError> {
        let machines = self.store.machines().await?;
        let mut others = machines
            .iter()
            .filter(|(name, _)| *name != node)
            .map(|(_, stored)| &stored.value);
        Ok(others.any(|other| {
            // A machine has an address once it has used its join token.
            let is_admitted = other.address().is_some();
            is_admitted && other.roles.has_control_plane() && !other.roles.is_witness()
        }))
    }

    async fn remove_chainfire_member(&self, node: &Name, address: IpAddr) -> Result<(), ApiError> {
        let to_api_error = |error: chainfire_client::Error| member_error(node, error.kind(), &error);
        let client = self.store.client();
        let members = client.member_list().await.map_err(to_api_error)?;
        for member in members {
            if any_url_has_address(&member.peer_urls, address) {
                client.member_remove(member.id).await.map_err(to_api_error)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod guard_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_member_is_not_reported_as_a_missing_machine() {
        let node = "node02".parse().unwrap();
        let kind = |kind| member_error(&node, kind, &"cause").kind;
        assert_eq!(kind(ErrorKind::NotFound), ErrorKind::Unavailable);
        assert_eq!(kind(ErrorKind::FailedPrecondition), ErrorKind::FailedPrecondition);
    }

    #[test]
    fn a_member_is_matched_by_its_address() {
        let urls = |url: &str| [url.to_owned()];
        let address = "10.0.0.2".parse().unwrap();
        assert!(any_url_has_address(&urls("https://10.0.0.2:2380"), address));
        assert!(!any_url_has_address(&urls("https://10.0.0.20:2380"), address));
        assert!(any_url_has_address(
            &urls("https://[fd00::2]:2380"),
            "fd00::2".parse().unwrap()
        ));
    }
}
