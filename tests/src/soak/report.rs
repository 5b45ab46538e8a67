//! The journal of a soak run: the executed script lines, counters and failures.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

use super::mutex::lock;
use super::script::Line;

#[derive(Debug, Clone)]
pub(super) struct Failure {
    pub(super) step: String,
    pub(super) message: String,
    /// The script lines that led to the failure.
    pub(super) script: Vec<Line>,
}

impl Failure {
    /// Returns the message up to its first colon. By convention this part says what is wrong, and names and
    /// numbers follow the colon.
    fn kind(&self) -> &str {
        self.message.split(':').next().unwrap_or_default()
    }

    /// Whether one of `failures` is of the same kind as this failure.
    pub(super) fn recurs_in(&self, failures: &[Failure]) -> bool {
        failures.iter().any(|other| other.kind() == self.kind())
    }
}

pub(super) struct Journal {
    start: Instant,
    is_verbose: bool,
    /// The executed lines, each with the number of its project, if it has one.
    lines: Mutex<Vec<(Option<usize>, Line)>>,
    counts: Mutex<BTreeMap<&'static str, usize>>,
    failures: Mutex<Vec<Failure>>,
}

impl Journal {
    pub(super) fn new(is_verbose: bool) -> Journal {
        Journal {
            start: Instant::now(),
            is_verbose,
            lines: Mutex::default(),
            counts: Mutex::default(),
            failures: Mutex::default(),
        }
    }

    fn print(&self, project: Option<usize>, text: &str) {
        let project = project.map(|number| format!("p{number} ")).unwrap_or_default();
        println!("{:7.1} s  {project}{text}", self.start.elapsed().as_secs_f64());
    }

    /// Records an executed line. A line without a project is a cluster event, which is always printed.
    pub(super) fn record(&self, project: Option<usize>, line: Line) {
        if self.is_verbose || project.is_none() {
            self.print(project, &line.to_string());
        }
        lock(&self.lines).push((project, line));
    }

    /// Increments a counter. After every 100 pairs of actions, all counters are printed to show progress.
    pub(super) fn count(&self, counter: &'static str) {
        let count = *lock(&self.counts)
            .entry(counter)
            .and_modify(|count| *count += 1)
            .or_insert(1);
        if counter == "pairs" && count.is_multiple_of(100) {
            self.print_counts();
        }
    }

    pub(super) fn print_counts(&self) {
        let counts = Vec::from_iter(
            lock(&self.counts)
                .iter()
                .map(|(counter, count)| format!("{count} {counter}")),
        );
        self.print(None, &counts.join(", "));
    }

    /// Records a failure. If it belongs to a project, its script omits the lines of other projects.
    pub(super) fn fail(&self, project: Option<usize>, step: &str, error: &anyhow::Error) {
        // After Ctrl-C, waits give up early, so their errors are no real failures.
        if super::interrupt::is_requested() {
            return;
        }
        self.print(project, &format!("FAILED {step}: {error:#}"));
        let lines = lock(&self.lines);
        let is_relevant = |owner: Option<usize>| {
            let is_cluster_event = owner.is_none();
            let is_cluster_failure = project.is_none();
            is_cluster_event || is_cluster_failure || owner == project
        };
        let relevant_lines = lines.iter().filter(|(owner, _)| is_relevant(*owner));
        let script = relevant_lines.map(|(_, line)| line.clone()).collect();
        lock(&self.failures).push(Failure {
            step: step.to_owned(),
            message: format!("{error:#}"),
            script,
        });
    }

    pub(super) fn has_failures(&self) -> bool {
        !lock(&self.failures).is_empty()
    }

    pub(super) fn take_failures(&self) -> Vec<Failure> {
        std::mem::take(&mut lock(&self.failures))
    }
}
