//! Conversion between FlareDB's regions and kvproto's. In kvproto, boundary keys are encoded, and a peer's ID
//! equals its store's ID.

use flaredb_core::keys::{KeyError, decode_boundary, encode_boundary};
use flaredb_core::region::{Epoch, Region, Replica};

use crate::wire::metapb;

/// Converts a region to its kvproto form.
pub fn to_wire(region: &Region) -> metapb::Region {
    metapb::Region {
        id: region.id,
        start_key: encode_boundary(&region.start),
        end_key: encode_boundary(&region.end),
        region_epoch: Some(metapb::RegionEpoch {
            conf_ver: region.epoch.conf_ver,
            version: region.epoch.version,
        }),
        peers: region.replicas.iter().map(peer).collect(),
        ..Default::default()
    }
}

/// Converts a region from its kvproto form.
pub fn from_wire(region: &metapb::Region) -> Result<Region, KeyError> {
    let epoch = region.region_epoch.unwrap_or_default();
    Ok(Region {
        id: region.id,
        start: decode_boundary(&region.start_key)?,
        end: decode_boundary(&region.end_key)?,
        epoch: Epoch {
            conf_ver: epoch.conf_ver,
            version: epoch.version,
        },
        replicas: region
            .peers
            .iter()
            .map(|p| Replica {
                store: p.store_id,
                learner: p.role() == metapb::PeerRole::Learner,
            })
            .collect(),
        ..Region::default()
    })
}

/// Converts a replica to a kvproto peer.
pub(crate) fn peer(replica: &Replica) -> metapb::Peer {
    let role = if replica.learner {
        metapb::PeerRole::Learner
    } else {
        metapb::PeerRole::Voter
    };
    metapb::Peer {
        id: replica.store,
        store_id: replica.store,
        role: role.into(),
        is_witness: false,
    }
}
