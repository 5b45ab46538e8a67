//! The reserve is the last fifth of Chainfire's storage quota. Services keep ordinary writes out of it, so
//! that signing in and deleting still work when the rest is full.

/// The gRPC metadata key of a call that must not use the reserve. Older members ignore it.
pub const OUTSIDE_RESERVE_KEY: &str = "hearth-outside-reserve";

tokio::task_local! {
    static MAY_USE_RESERVE: bool;
}

/// Runs `work` with or without access to the reserve. The innermost call takes precedence. Outside any such
/// call, for example in a spawned task, access is allowed.
pub fn with_reserve<F: Future>(is_allowed: bool, work: F) -> impl Future<Output = F::Output> {
    MAY_USE_RESERVE.scope(is_allowed, work)
}

pub(crate) fn must_avoid_reserve() -> bool {
    MAY_USE_RESERVE
        .try_with(|is_allowed| !is_allowed)
        .unwrap_or(false)
}
