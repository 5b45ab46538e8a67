//! Runs work at a lower scheduling priority than the listeners.

use std::{io, sync::mpsc};

use tokio::sync::oneshot;

/// Sets the nice value of the calling thread, which cannot lower it again. A failure leaves the thread at the
/// priority of the others.
pub(crate) fn lower_this_thread(nice_value: i32) {
    #[expect(unsafe_code, reason = "`setpriority` has no wrapper in nix")]
    // SAFETY: the call takes no pointers.
    unsafe {
        // On Linux, this changes only the calling thread.
        nix::libc::setpriority(nix::libc::PRIO_PROCESS, 0, nice_value);
    }
}

type Job = Box<dyn FnOnce() + Send>;

/// A thread of low priority, which ends after this is dropped. A thread of Tokio's blocking pool cannot serve,
/// because its later work would inherit the priority.
pub(crate) struct LowPriorityThread {
    jobs: mpsc::Sender<Job>,
}

impl LowPriorityThread {
    pub(crate) fn spawn(name: &str, nice_value: i32) -> io::Result<Self> {
        let (jobs, received_jobs) = mpsc::channel::<Job>();
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            lower_this_thread(nice_value);
            for job in received_jobs {
                job();
            }
        })?;
        Ok(Self { jobs })
    }

    /// Fails if the thread has panicked.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, oneshot::error::RecvError> {
        let (sender, receiver) = oneshot::channel();
        let job = move || drop(sender.send(work()));
        // A job that cannot be sent is dropped with `sender`, which fails the wait.
        let _ = self.jobs.send(Box::new(job));
        receiver.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nice_value() -> i32 {
        const FIELDS_BETWEEN_NAME_AND_NICE: usize = 16;
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        let (_, after_name) = stat.rsplit_once(") ").unwrap();
        let field = after_name.split(' ').nth(FIELDS_BETWEEN_NAME_AND_NICE);
        field.unwrap().parse().unwrap()
    }

    #[tokio::test]
    async fn only_the_work_gets_the_low_priority() {
        let own_value = nice_value();
        let thread = LowPriorityThread::spawn("test", 19).unwrap();
        assert_eq!(thread.run(nice_value).await, Ok(19));
        assert_eq!(nice_value(), own_value);
    }
}
