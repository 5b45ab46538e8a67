//! Queues requests for a forgotten password, so that the response does not wait for the account lookup.

use tokio::sync::{Mutex, mpsc};

use crate::caller::Caller;

/// Maximum number of queued password reset requests. Further ones are dropped.
const QUEUE_LENGTH: usize = 256;

/// The queue of password reset requests. Each has the name that was entered and the caller.
#[derive(Debug)]
pub(crate) struct ResetQueue {
    pub(crate) sender: mpsc::Sender<(String, Caller)>,
    pub(crate) receiver: Mutex<mpsc::Receiver<(String, Caller)>>,
}

impl Default for ResetQueue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
        Self {
            sender,
            receiver: Mutex::new(receiver),
        }
    }
}
