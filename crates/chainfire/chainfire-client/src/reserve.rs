//! Keeps writes out of the last fifth of Chainfire's quota, so that signing in and deleting still work in a full store.

/// The gRPC metadata key of a call that must not use the reserve. Older members ignore it.
pub const OUTSIDE_RESERVE_KEY: &str = "hearth-outside-reserve";

tokio::task_local! {
    static OUTSIDE_RESERVE: ();
}

/// Runs `work` so that its writes fail instead of using the reserve. Tasks that it spawns are not covered.
pub fn outside_reserve<F: Future>(work: F) -> impl Future<Output = F::Output> {
    OUTSIDE_RESERVE.scope((), work)
}

pub(crate) fn is_outside() -> bool {
    OUTSIDE_RESERVE.try_with(|()| ()).is_ok()
}
