//! Clients that keep working while a test injects faults.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread;

use anyhow::{Result, ensure};

use crate::wait;

/// One step of a client. The argument is the step number.
pub type Step<'a> = &'a (dyn Fn(usize) -> Result<()> + Sync);

/// A set of running clients and their progress.
#[derive(Debug)]
pub struct Workload {
    /// The number of steps that each client has completed.
    completed: Vec<AtomicUsize>,
    /// Set when the faults are over, or as soon as a client fails.
    stopped: AtomicBool,
}

impl Workload {
    /// Repeats each client's step on its own thread while `faults` runs. Returns the number of steps that
    /// each client completed.
    ///
    /// # Errors
    /// Returns the error of a failed step if there is one, and otherwise the error of `faults`.
    pub fn run_during<const N: usize>(
        clients: [Step<'_>; N],
        faults: impl FnOnce(&Workload) -> Result<()>,
    ) -> Result<[usize; N]> {
        let workload = &Workload {
            completed: clients.iter().map(|_| AtomicUsize::new(0)).collect(),
            stopped: AtomicBool::new(false),
        };
        thread::scope(|scope| {
            let mut threads = vec![];
            for (step, completed) in clients.into_iter().zip(&workload.completed) {
                threads.push(scope.spawn(move || workload.run(step, completed)));
            }

            // Stop the clients even if `faults` panics, or the scope would wait for them forever.
            let caught = catch_unwind(AssertUnwindSafe(|| {
                workload.wait_for_progress()?;
                faults(workload)
            }));
            workload.stopped.store(true, SeqCst);
            let faults_result = caught.unwrap_or_else(|panic| resume_unwind(panic));

            let mut counts = [0; N];
            for (count, thread) in counts.iter_mut().zip(threads) {
                *count = thread.join().unwrap_or_else(|panic| resume_unwind(panic))?;
            }
            faults_result?;
            Ok(counts)
        })
    }

    /// Waits until every client has completed another step. Fails if a client has failed or hangs.
    pub fn wait_for_progress(&self) -> Result<()> {
        let counts = || self.completed.iter().map(|count| count.load(SeqCst));
        let before: Vec<_> = counts().collect();
        wait::until_true("every client completes a step", 300, || {
            let advanced = counts().zip(&before).all(|(now, before)| now > *before);
            Ok(advanced || self.stopped.load(SeqCst))
        })?;
        ensure!(!self.stopped.load(SeqCst), "a client has failed");
        Ok(())
    }

    fn run(&self, step: Step<'_>, completed: &AtomicUsize) -> Result<usize> {
        let mut number = 0;
        while !self.stopped.load(SeqCst) {
            if let Err(error) = step(number) {
                self.stopped.store(true, SeqCst);
                return Err(error.context(format!("step {number} of a client")));
            }
            number += 1;
            completed.store(number, SeqCst);
        }
        Ok(number)
    }
}
