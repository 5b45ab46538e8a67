//! Region lookups. Keys are translated to and from the encoding of the client's API version, and results are
//! limited to what the client may access.
//!
//! A client of TiKV's API V2 sends keys with a keyspace prefix. A client of API V1 sends them without, and
//! sees only one keyspace. Each API has its own port.

use std::time::Duration;

use bytes::Bytes;
use flaredb_client::to_wire;
use flaredb_client::wire::{metapb, pdpb as pb};
use flaredb_core::access::Access;
use flaredb_core::codec::Codec;
use flaredb_core::keys::{self, KeyError, METRICS};
use flaredb_core::map::{Entry, RegionMap};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::term::Shared;
use crate::version1::{self, Api};

/// Maximum number of regions per response.
const MAX_REGIONS: usize = 4096;
/// How long a lookup waits for a newly split region to appear in the map. TiKV's clients give up after two
/// seconds.
const GAP_TIMEOUT: Duration = Duration::from_millis(1_500);
const GAP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The region map as one caller sees it.
pub(crate) struct Lookup<'a> {
    shared: &'a Shared,
    access: Access,
    pub(crate) codec: Codec,
}

/// The result of one read of the region map.
struct MapRead<T> {
    result: T,
    /// False if the read met a gap in the map, which a later read may find filled.
    is_complete: bool,
}

impl MapRead<Option<Entry>> {
    fn complete_if_found(entry: Option<&Entry>) -> Self {
        MapRead {
            result: entry.cloned(),
            is_complete: entry.is_some(),
        }
    }
}

/// Converts a request's `limit` to a number of regions. Zero or a negative value means the maximum.
pub(crate) fn limit(requested: i32) -> usize {
    let limit = usize::try_from(requested).ok().filter(|limit| *limit > 0);
    limit.unwrap_or(MAX_REGIONS).min(MAX_REGIONS)
}

impl<'a> Lookup<'a> {
    /// Creates the view for a request that arrived on the port of `api`. The V2 port can be configured to
    /// serve V1 clients too (`fallback`). The client's version is then guessed from `request_keys`.
    pub(crate) fn new(
        shared: &'a Shared,
        api: Api,
        access: Access,
        request_keys: &[&[u8]],
    ) -> Result<Lookup<'a>, Status> {
        let term = shared.term()?;
        let v1_mode = match api {
            Api::V1(mode) => Some(mode),
            Api::V2 { fallback: true } if !request_keys.is_empty() => {
                let last_database = term.cluster().databases.keys().next_back().copied();
                // `METRICS` has the highest ID of the built-in keyspaces.
                let last_keyspace = last_database.unwrap_or(METRICS);
                version1::guess_v1_mode(request_keys, &access, last_keyspace)
            }
            Api::V2 { .. } => None,
        };
        let codec = match v1_mode {
            Some(mode) => {
                let keyspace = access
                    .v1_keyspace()
                    .map_err(|error| Status::permission_denied(error.to_string()))?;
                Codec::V1(mode, keyspace)
            }
            None => Codec::V2,
        };
        Ok(Lookup {
            shared,
            access,
            codec,
        })
    }

    /// Converts a key from the request to its stored form.
    pub(crate) fn key(&self, key: &[u8]) -> Result<Bytes, Status> {
        self.codec
            .decode_key(key)
            .map_err(|error| self.wrong_port_error(&error))
    }

    /// Explains an undecodable key by its likely cause: only raw API V1 clients send unencoded keys.
    fn wrong_port_error(&self, error: &KeyError) -> Status {
        let served = match self.codec {
            Codec::V1(..) => "transactional API V1",
            Codec::V2 => "API V2",
        };
        tracing::debug!(%error, "cannot decode a key in a region lookup");
        Status::invalid_argument(format!(
            "the key is not encoded, but this port serves {served} clients; connect raw API V1 clients to the placement \
             driver's `v1_raw_port`, by default 2391"
        ))
    }

    fn can_access(&self, entry: &Entry) -> bool {
        self.access.allows(entry.region.keyspace().map(|(_, id)| id))
    }

    /// Fails unless the caller has access to the region.
    fn check_access(&self, entry: Option<Entry>) -> Result<Option<Entry>, Status> {
        if entry.as_ref().is_some_and(|entry| !self.can_access(entry)) {
            return Err(Status::permission_denied(match self.codec {
                Codec::V1(..) => "this certificate has no access to the keyspace of this key",
                Codec::V2 => {
                    "this certificate has no access to the keyspace of this key; API V1 clients have their own ports, by \
                     default 2390 (transactional) and 2391 (raw)"
                }
            }));
        }
        Ok(entry)
    }

    /// Calls `read` until it reports its result as complete, or until the timeout. A newly split region
    /// appears in the map only once it has a leader, and clients treat a gap in the map as an error.
    async fn read_when_complete<T>(&self, read: impl Fn(&RegionMap) -> MapRead<T>) -> Result<T, Status> {
        let deadline = Instant::now() + GAP_TIMEOUT;
        loop {
            let term = self.shared.term()?;
            {
                let cluster = term.cluster();
                let MapRead { result, is_complete } = read(&cluster.regions);
                // Before the initial regions exist, there is nothing to wait for.
                if is_complete || !cluster.record.bootstrapped || Instant::now() >= deadline {
                    return Ok(result);
                }
            }
            sleep(GAP_POLL_INTERVAL).await;
        }
    }

    /// Returns the region that contains `key`.
    pub(crate) async fn region(&self, key: &[u8]) -> Result<Option<Entry>, Status> {
        let key = self.key(key)?;
        let read = |map: &RegionMap| MapRead::complete_if_found(map.find(&key));
        self.check_access(self.read_when_complete(read).await?)
    }

    /// Returns the region before the one that contains `key`.
    pub(crate) async fn previous(&self, key: &[u8]) -> Result<Option<Entry>, Status> {
        let key = self.key(key)?;
        let view_start = match self.codec {
            Codec::V1(mode, id) => {
                let (start, _end) = keys::bounds(mode, id);
                start
            }
            Codec::V2 => Bytes::new(),
        };
        let read = |map: &RegionMap| {
            if map
                .find(&key)
                .is_some_and(|entry| entry.region.start == view_start)
            {
                // The caller's first region has no predecessor to wait for.
                return MapRead {
                    result: None,
                    is_complete: true,
                };
            }
            MapRead::complete_if_found(map.find_before(&key))
        };
        self.check_access(self.read_when_complete(read).await?)
    }

    pub(crate) fn by_id(&self, id: u64) -> Result<Option<Entry>, Status> {
        let entry = self.shared.term()?.cluster().regions.get(id).cloned();
        let entry = self.check_access(entry)?;
        Ok(entry.filter(|entry| self.is_in_view(entry)))
    }

    /// Whether the region overlaps the keys that the client's API version can address.
    fn is_in_view(&self, entry: &Entry) -> bool {
        self.codec.boundaries(&entry.region).is_some()
    }

    /// All regions in the caller's view.
    pub(crate) fn all(&self) -> Result<Vec<Entry>, Status> {
        let term = self.shared.term()?;
        let cluster = term.cluster();
        let is_visible = |entry: &&Entry| self.can_access(entry) && self.is_in_view(entry);
        Ok(cluster.regions.iter().filter(is_visible).cloned().collect())
    }

    /// Returns up to `limit` regions of a range that the caller has access to. An empty `end` is the end of
    /// the key space. The read is complete if the regions that it passes leave no gap.
    pub(crate) async fn scan(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Entry>, Status> {
        let start = self.key(start)?;
        let end = self
            .codec
            .decode_end(end)
            .map_err(|error| self.wrong_port_error(&error))?;
        let read = |map: &RegionMap| {
            let mut entries = Vec::new();
            let mut is_complete = true;
            // The key up to which regions were seen. `None` is the end of the key space.
            let mut covered_until = Some(&start);
            for entry in map.overlapping(&start, &end) {
                let leaves_no_gap = covered_until.is_some_and(|key| entry.region.start <= *key);
                is_complete &= leaves_no_gap;
                covered_until = if entry.region.end.is_empty() {
                    None
                } else {
                    Some(&entry.region.end)
                };
                if self.can_access(entry) {
                    entries.push(entry.clone());
                }
                if entries.len() >= limit {
                    return MapRead {
                        result: entries,
                        is_complete,
                    };
                }
            }
            let reaches_end = match covered_until {
                Some(key) => !end.is_empty() && end <= *key,
                None => true,
            };
            MapRead {
                result: entries,
                is_complete: is_complete && reaches_end,
            }
        };
        self.read_when_complete(read).await
    }

    /// Converts a region to its kvproto form. Returns `None` if it is outside the caller's view.
    pub(crate) fn to_wire(&self, entry: &Entry) -> Option<pb::Region> {
        let mut region = to_wire(&entry.region);
        let (start_key, end_key) = self.codec.boundaries(&entry.region)?;
        region.start_key = start_key;
        region.end_key = end_key;
        // The leader is 0 until one has reported. Clients give up on a region without a leader, so name any
        // voter. That voter redirects them once a leader is elected.
        let first_voter = entry.region.replicas.iter().find(|replica| !replica.learner);
        let leader = match entry.leader {
            0 => first_voter.map(|replica| replica.store),
            store => Some(store),
        };
        Some(pb::Region {
            region: Some(region),
            leader: leader.map(|store| metapb::Peer {
                id: store,
                store_id: store,
                ..Default::default()
            }),
            ..Default::default()
        })
    }
}
