//! The version of each role's data directory.
//!
//! The file `FORMAT` in a data directory holds one version number for all the files that have no version of
//! their own. The comment on each constant below lists these files for one role.
//!
//! The version is checked before the role opens anything, because opening a Raft log or a storage engine
//! already writes to it. See docs/guides/formats.md for how to introduce a new version.

use hearth_service::format::Format;

/// The Raft log with its files `MARK` and `DISK`, and the files `member`, `incarnation` and `REBUILT`.
pub(crate) const CHAINFIRE: Format = Format::new("the Chainfire data directory", 1);
/// The local revocation snapshot.
pub(crate) const AEGIS: Format = Format::new("the Aegis data directory", 1);
/// The cached state and secondary zones.
pub(crate) const FLASHDNS: Format = Format::new("the FlashDNS data directory", 1);
/// The tables, the Raft log with its file `MARK`, and the files `store` (IDs) and `rules` (access rules).
pub(crate) const FLAREDB: Format = Format::new("the FlareDB store's data directory", 1);
/// Staged releases.
pub(crate) const KINDLING: Format = Format::new("the Kindling data directory", 1);
/// Image files and partial uploads.
pub(crate) const PLASMAVMC: Format = Format::new("the PlasmaVMC data directory", 1);
/// Disks, local volumes, the image cache, action results and firewall rules.
pub(crate) const AGENT: Format = Format::new("the agent's data directory", 1);
/// The state of the lease that the guard, the node's fencing agent, holds.
pub(crate) const GUARD: Format = Format::new("the guard's data directory", 1);
/// Shared by the roles that do not store anything locally.
pub(crate) const STATELESS: Format = Format::new("the data directory", 1);
