//! Makes Ctrl-C end a run early and cleanly. Killing the process would leave its machines running.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;

static IS_REQUESTED: AtomicBool = AtomicBool::new(false);

pub(super) fn listen() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    std::thread::spawn(move || {
        let is_interrupted = runtime.block_on(tokio::signal::ctrl_c()).is_ok();
        IS_REQUESTED.store(is_interrupted, Ordering::Relaxed);
    });
    Ok(())
}

pub(super) fn is_requested() -> bool {
    IS_REQUESTED.load(Ordering::Relaxed)
}
