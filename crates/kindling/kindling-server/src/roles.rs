//! The roles that a token or an approval grants, and the processes that a node with those roles runs. This
//! module performs no I/O.
//!
//! A *witness* is a node that only votes: it runs a part of the control plane, without guests or images.
//!
//! In `hearth_node`, such a role is a [`RoleSet`], and a [`Role`] is one process. The *role table* lists all
//! processes.

use std::net::Ipv4Addr;

use hearth_node::{NodeSpec, Role, RoleSet};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use serde::{Deserialize, Serialize};

/// The roles that "all roles" stands for. A witness is not among them.
const ALL_ROLES: [RoleSet; 2] = [RoleSet::ControlPlane, RoleSet::Compute];

/// The roles of a node. An empty list means all roles, which is compatible with the records of release 0.1.0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Roles(Vec<RoleSet>);

impl Roles {
    /// Parses role names. An empty list means all roles.
    pub(crate) fn parse(names: &[String]) -> Result<Self, ApiError> {
        let parse = |name: &String| {
            ALL_ROLES
                .into_iter()
                .chain([RoleSet::Witness])
                .find(|set| set.as_str() == name)
                .ok_or_else(|| {
                    ApiError::new(
                        ErrorKind::InvalidArgument,
                        format!("a node cannot join with the role `{name}`"),
                    )
                    .hint("use `control-plane`, `compute`, both, or `witness`")
                })
        };
        let sets = names.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        if sets.contains(&RoleSet::Witness) && sets.iter().any(|set| ALL_ROLES.contains(set)) {
            return Err(
                ApiError::new(ErrorKind::InvalidArgument, "a witness has no other role")
                    .hint("use `witness` alone; a `control-plane` node has a vote already"),
            );
        }
        Ok(Self::from_sets(&sets))
    }

    /// Normalizes `sets`: orders and deduplicates them, and represents all roles as the empty list.
    pub(crate) fn from_sets(sets: &[RoleSet]) -> Self {
        let chosen: Vec<_> = ALL_ROLES
            .into_iter()
            .chain([RoleSet::Witness])
            .filter(|set| sets.contains(set))
            .collect();
        if chosen == ALL_ROLES {
            Self::default()
        } else {
            Self(chosen)
        }
    }

    pub(crate) const fn is_all(&self) -> bool {
        self.0.is_empty()
    }

    fn sets(&self) -> &[RoleSet] {
        if self.is_all() { &ALL_ROLES } else { &self.0 }
    }

    /// Returns whether the node runs the control plane. This includes a witness, which runs a part of it.
    pub(crate) fn has_control_plane(&self) -> bool {
        self.sets().iter().any(|set| set.is_voter())
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.0 == [RoleSet::Witness]
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.sets().iter().map(ToString::to_string).collect()
    }

    /// Returns the processes that a joined node with these roles runs, in the order of the role table.
    pub(crate) fn processes(&self, node: &Name) -> Vec<&'static Role> {
        let spec = NodeSpec {
            // Some processes run only on a node that has an address. The value of the address does not
            // matter.
            address: Some(Ipv4Addr::UNSPECIFIED.into()),
            joined: true,
            roles: self.sets().to_vec(),
            ..NodeSpec::new(node.clone())
        };
        spec.active_roles()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(names: &[&str]) -> Result<Roles, ApiError> {
        Roles::parse(&names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn roles_are_normalized() {
        assert!(parse(&[]).unwrap().is_all());
        assert!(parse(&["compute", "control-plane"]).unwrap().is_all());
        assert_eq!(parse(&["compute", "compute"]).unwrap().names(), ["compute"]);
        for unknown in ["dns", "Compute", ""] {
            assert!(parse(&["compute", unknown]).is_err(), "{unknown}");
        }
    }

    #[test]
    fn a_compute_only_node_has_only_its_node_identity() {
        let processes = parse(&["compute"]).unwrap().processes(&"gpu-7".parse().unwrap());
        assert!(processes.iter().any(|role| role.name == "agent"));
        for role in processes {
            assert_eq!(role.identity_on("gpu-7"), "node/gpu-7", "{}", role.name);
        }
    }

    /// The order must not change, because stored records hash the public keys in this order.
    #[test]
    fn the_table_begins_with_the_processes_of_the_first_release() {
        let node: Name = "node02".parse().unwrap();
        let first_release: Vec<_> = kindling_client::types::identities(&node)
            .map(|(name, path)| (name.to_owned(), path))
            .collect();
        let processes = Roles::default().processes(&node);
        let table_start: Vec<_> = processes
            .iter()
            .take(first_release.len())
            .map(|role| (role.join_name(), role.identity_on("node02")))
            .collect();
        assert_eq!(table_start, first_release);
    }

    #[test]
    fn a_witness_votes_and_has_neither_guests_nor_images() {
        let witness = Roles::parse(&["witness".to_owned()]).unwrap();
        assert!(witness.has_control_plane() && !witness.is_all());
        let processes = witness.processes(&"small".parse().unwrap());
        assert_eq!(
            Vec::from_iter(processes.iter().map(|role| role.name)),
            [
                "chainfire",
                "aegis",
                "flashdns",
                "kindling",
                "flaredb-pd",
                "flaredb-server",
                "monitor"
            ]
        );
        assert!(Roles::parse(&["witness".to_owned(), "compute".to_owned()]).is_err());
    }
}
