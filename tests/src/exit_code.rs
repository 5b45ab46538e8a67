//! Exit codes of `hearth`, as `docs/guides/command-line.md` lists them.

pub const FAILURE: i32 = 1;
pub const USAGE: i32 = 2;
pub const INVALID_ARGUMENT: i32 = 3;
pub const NOT_FOUND: i32 = 4;
pub const UNAUTHENTICATED: i32 = 5;
pub const PERMISSION_DENIED: i32 = 6;
pub const CONFLICT: i32 = 7;
pub const FAILED_PRECONDITION: i32 = 8;
pub const RESOURCE_EXHAUSTED: i32 = 9;
pub const UNAVAILABLE: i32 = 10;
pub const DEADLINE_EXCEEDED: i32 = 11;
