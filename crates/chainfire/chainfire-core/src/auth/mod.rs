//! Users, roles and permissions, modeled on etcd's auth store. This is replicated state, and does no I/O.
//!
//! The module deliberately does not handle:
//! - passwords: it stores hashes, which the server computes and verifies;
//! - tokens: the code that applies [`AuthCommand::Authenticate`] issues them;
//! - certificates;
//! - the fixed permissions of Hearth's own services, which bypass these checks as [`Principal::System`].
//!
//! Entry points: [`Auth`] answers permission queries. [`crate::Store::apply_as`] changes it, and authorizes
//! every other command.
//!
//! Invariants:
//! 1. The auth revision starts at 1 and increases by one with each change. As in etcd, enabling auth does not
//!    count as a change.
//! 2. A permission is always a key range. A requested range must be entirely within the permitted ranges.
//! 3. A command that was authorized at an older auth revision is refused when it is applied, so it cannot
//!    race with a change of permissions.

mod authorize;
mod manage;
mod ranges;
mod state;

pub use authorize::Principal;
pub use manage::{AuthChange, AuthCommand};
pub use ranges::RangeSet;
pub use state::{Access, Auth, Permission, ROOT, Role, User};
