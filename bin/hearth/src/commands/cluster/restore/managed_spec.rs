//! A restore onto a machine whose spec another tool manages, as on NixOS. That spec cannot be changed, so it
//! applies in place of the one in the backup.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use hearth_node::{NodeSpec, SpecFile};
use hearth_types::ErrorKind;

use crate::cli::cluster::backup::ClusterRestore as Options;
use crate::failure::fail;

/// Returns the managed spec in `data`, if there is one.
pub(super) fn read(data: &Path) -> Result<Option<NodeSpec>> {
    if !SpecFile::is_managed(data) {
        return Ok(None);
    }
    // The restored node founds the cluster.
    let joined = false;
    let file = SpecFile::read(&SpecFile::path(data))?;
    Ok(file.map(|file| file.spec_as(joined)).transpose()?)
}

/// Returns the backup's spec of the node that `managed` describes, unless the user has chosen a node.
pub(super) fn find_in_backup(
    managed: Option<&NodeSpec>,
    specs: &[NodeSpec],
    options: &Options,
) -> Option<NodeSpec> {
    let name = &managed.filter(|_| options.node.is_none())?.name;
    specs.iter().find(|spec| spec.name == *name).cloned()
}

/// Checks that `managed` agrees with `restored` in everything that the restored data depends on.
pub(super) fn check(managed: &NodeSpec, restored: &NodeSpec, options: &Options) -> Result<()> {
    if options.drill {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "a drill cannot use the linked conf/node.toml, which leads to the original cluster",
            "use another --data-dir",
        ));
    }
    let fields = |spec: &NodeSpec| {
        let roles: BTreeSet<_> = spec.roles.iter().map(|role| role.as_str()).collect();
        let routed6 = spec.networks.routed6.map(|network| network.to_string());
        [
            ("name", spec.name.to_string()),
            ("domain", spec.domain.clone()),
            (
                "address",
                spec.address
                    .map(|address| address.to_string())
                    .unwrap_or_default(),
            ),
            ("roles", Vec::from_iter(roles).join(",")),
            ("networks.routed", spec.networks.routed.to_string()),
            ("networks.routed6", routed6.unwrap_or_default()),
            ("networks.user", spec.networks.user.to_string()),
        ]
    };
    for ((key, actual), (_, required)) in fields(managed).into_iter().zip(fields(restored)) {
        if actual != required {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!(
                    "`{key}` is `{actual}` in the linked conf/node.toml, but this restore needs `{required}`"
                ),
                "correct the spec where it comes from (on NixOS, the inventory), or correct --node and --address",
            ));
        }
    }
    Ok(())
}
