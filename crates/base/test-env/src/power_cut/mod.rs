//! Checks that code survives a power cut, based on the system calls that it actually makes.
//!
//! [`begin`] runs the calling test again under `strace`, with its threads and child processes. It then
//! replays the calls on a model of a file system. In that model, a file's contents are durable only after a
//! sync of the file, and a name only after a sync of its directory.
//!
//! A *step* is an operation of the code under test that promises durability when it returns. The test fails
//! if:
//!
//! 1. anything below [`Scenario::dir`] is not durable when a step is [acknowledged](Scenario::acknowledge);
//! 2. a file or directory is renamed or linked before its contents are durable;
//! 3. something is renamed into place, or a durable name is removed, while an earlier write or new name is not durable;
//! 4. a step replaces a file by removing or truncating it first;
//! 5. no [protected](Scenario::protect) file would survive at some moment;
//! 6. an acknowledged step has changed nothing, and therefore proves nothing.
//!
//! ```no_run
//! # fn save(_: &std::path::Path) {}
//! let Some(scenario) = test_env::power_cut::begin() else { return };
//! save(&scenario.dir().join("key"));
//! scenario.acknowledge("save");
//! ```
//!
//! The model does not see permissions, times, or writes through `mmap` or `io_uring`. Paths must be absolute.
//!
//! Some methods take a path *pattern*, in which `*` matches any text. A pattern is matched against the path
//! relative to [`Scenario::dir`], and also against each suffix of that path that starts after a `/`.

mod model;
mod replay;
#[cfg(test)]
mod tests;
mod trace;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use replay::Mark;

/// Environment variable that passes the traced process the directory holding [`DATA_DIR`], [`MARKS_FILE`] and
/// [`TRACE_FILE`].
const WORK_DIR_VARIABLE: &str = "HEARTH_TEST_POWER_CUT";
const DATA_DIR: &str = "data";
/// A file with one line per [`Mark`], which records one of the test's calls on its [`Scenario`]. The trace
/// shows when each line was written, which orders the marks among the system calls.
const MARKS_FILE: &str = "marks";
const TRACE_FILE: &str = "trace";

/// The handle through which a test, running under `strace`, declares its steps and exemptions.
#[derive(Debug)]
pub struct Scenario {
    dir: PathBuf,
    marks: File,
}

impl Scenario {
    /// Returns the scenario's directory, which starts empty. Only paths below it are checked.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Ends a setup phase: everything counts as durable, and the calls since the last acknowledgement are not
    /// checked.
    pub fn assume_durable(&self) {
        self.mark(Mark::AssumeDurable, "");
    }

    /// Declares that the code under test has just reported `step` as complete.
    pub fn acknowledge(&self, step: &str) {
        self.mark(Mark::Acknowledge, step);
    }

    /// Exempts paths that a power cut may safely lose or restore, such as a lock file or a cache.
    pub fn ignore(&self, pattern: &str) {
        self.mark(Mark::Ignore, pattern);
    }

    /// Exempts the renames and removals of these paths from the module's rules 3 and 4, which are about the
    /// order of changes. Use it, for example, for changes that run concurrently.
    pub fn allow_any_order(&self, pattern: &str) {
        self.mark(Mark::AnyOrder, pattern);
    }

    /// Requires that at least one matching file would survive a power cut at every moment until the next
    /// acknowledgement.
    pub fn protect(&self, pattern: &str) {
        self.mark(Mark::Protect, pattern);
    }

    /// Returns the scenario if this is the traced process.
    fn for_traced_process() -> io::Result<Option<Self>> {
        let Some(work_dir) = std::env::var_os(WORK_DIR_VARIABLE).map(PathBuf::from) else {
            return Ok(None);
        };
        Ok(Some(Self {
            dir: work_dir.join(DATA_DIR),
            marks: File::create_new(work_dir.join(MARKS_FILE))?,
        }))
    }

    fn mark(&self, mark: Mark, text: &str) {
        let result = (&self.marks).write_all(mark.line(text).as_bytes());
        assert!(result.is_ok(), "cannot write a mark: {result:?}");
    }
}

/// Starts a power-cut test, and must be the test's first call. Returns the scenario in the traced process,
/// and `None` in the original process once the trace has passed all checks. Calls after the last
/// acknowledgement are not checked.
///
/// # Panics
/// Panics if a rule is violated, the traced test fails, or `strace` cannot run.
#[must_use]
#[expect(clippy::panic, reason = "only tests call it")]
pub fn begin() -> Option<Scenario> {
    if let Some(scenario) = Scenario::for_traced_process().unwrap_or_else(|error| panic!("{error}")) {
        return Some(scenario);
    }

    // This is the original process.
    let violations = trace_this_test().unwrap_or_else(|error| panic!("{error}"));
    assert!(
        violations.is_empty(),
        "a power cut could lose or damage data:\n{}",
        violations.join("\n")
    );
    None
}

/// Reruns the current test under `strace` and returns the rule violations.
fn trace_this_test() -> io::Result<Vec<String>> {
    let temporary = tempfile::tempdir()?;
    let work_dir = temporary.path().canonicalize()?;
    fs::create_dir(work_dir.join(DATA_DIR))?;
    // The test harness names each test's thread after the test.
    let thread = std::thread::current();
    let output = Command::new("strace")
        .args(trace::arguments())
        .arg("-o")
        .arg(work_dir.join(TRACE_FILE))
        .arg(std::env::current_exe()?)
        .args(["--exact", thread.name().unwrap_or_default(), "--nocapture"])
        .env(WORK_DIR_VARIABLE, &work_dir)
        .output()
        .map_err(|error| io::Error::other(format!("cannot run strace ({error}); ./test installs it")))?;
    // The marks file is missing if the traced process never reached `begin`.
    if !output.status.success() || !work_dir.join(MARKS_FILE).exists() {
        return Err(io::Error::other(format!(
            "the scenario failed under strace:\n{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        )));
    }
    let trace = fs::read_to_string(work_dir.join(TRACE_FILE))?;
    let marks = fs::read_to_string(work_dir.join(MARKS_FILE))?;
    let calls = trace::parse(&trace, &work_dir).map_err(io::Error::other)?;
    replay::replay(&calls, &marks).map_err(io::Error::other)
}
