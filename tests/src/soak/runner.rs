//! Runs soak scripts. A lane is a sequence of steps on one VM. Lanes run in parallel, each in its own project.
//! An event or a crash starts only after all lanes have finished their earlier steps.

use std::collections::BTreeMap;
use std::sync::Mutex;

use anyhow::Result;

use super::cluster::{Cluster, PROXY_PORT};
use super::host_events::HostFaultFixture;
use super::interrupt;
use super::model::Storage;
use super::mutex::lock;
use super::project::Project;
use super::records::Records;
use super::script::{Line, Step};

pub(super) struct Runner<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    /// The current project of each lane, by lane name.
    pub(super) projects: BTreeMap<String, Project<'a>>,
    pub(super) records: Records,
    /// The guests for host network faults. Set only between two consecutive such events on one machine.
    pub(super) host_fault_fixture: Option<HostFaultFixture<'a>>,
    workers: usize,
}

/// What happens to a lane's project after its steps.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterSteps {
    KeepProject,
    EmptyProject,
}

/// A lane and the steps that it runs before the next event.
struct Lane<'a> {
    name: String,
    project: Option<Project<'a>>,
    steps: Vec<Step>,
    after: AfterSteps,
}

impl<'a> Runner<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>, workers: usize) -> Result<Runner<'a>> {
        let records = Records::create(&cluster.api(cluster.server(0)?, PROXY_PORT, "/v1")?)?;
        Ok(Runner {
            cluster,
            projects: BTreeMap::new(),
            records,
            host_fault_fixture: None,
            workers,
        })
    }

    /// Runs a whole script. If a lane fails, the failure is recorded and the lane continues in a new project.
    /// Any other failure ends the run.
    pub(super) fn run(&mut self, script: &[Line]) -> Result<()> {
        self.run_part(script, AfterSteps::EmptyProject)
    }

    /// Runs one part of a script.
    pub(super) fn run_part(&mut self, script: &[Line], after: AfterSteps) -> Result<()> {
        let mut steps = BTreeMap::<String, Vec<Step>>::new();
        for (index, line) in script.iter().enumerate() {
            if interrupt::is_requested() {
                break;
            }
            match line {
                Line::Lane(lane, step) if step.crashes() => {
                    self.run_lanes(std::mem::take(&mut steps), AfterSteps::KeepProject);
                    self.run_lanes(
                        [(lane.clone(), vec![step.clone()])].into(),
                        AfterSteps::KeepProject,
                    );
                    self.check_recovered()?;
                }
                Line::Lane(lane, step) => steps.entry(lane.clone()).or_default().push(step.clone()),
                Line::Event(event, machine) => {
                    self.run_lanes(std::mem::take(&mut steps), AfterSteps::KeepProject);
                    self.cluster.journal.record(None, line.clone());
                    self.run_event(*event, *machine, script.get(index + 1))?;
                }
            }
        }
        // Include the lanes that have no steps left, so that `after` applies to them too.
        for lane in self.projects.keys() {
            steps.entry(lane.clone()).or_default();
        }
        self.run_lanes(steps, after);
        Ok(())
    }

    /// Checks for recovery and leaks. Skipped if a lane has failed, because it may have left resources
    /// behind.
    pub(super) fn check_end(&mut self) -> Result<()> {
        if self.cluster.journal.has_failures() {
            return Ok(());
        }
        self.check_recovered()?;
        self.cluster.check_leaks()
    }

    /// Runs each lane's steps on the worker threads, and returns when all have finished.
    fn run_lanes(&mut self, steps: BTreeMap<String, Vec<Step>>, after: AfterSteps) {
        let lane = |(name, steps)| Lane {
            project: self.projects.remove(&name),
            name,
            steps,
            after,
        };
        let mut lanes = Vec::from_iter(steps.into_iter().map(lane));
        let queue = Mutex::new(lanes.iter_mut());
        let next = || lock(&queue).next();
        std::thread::scope(|scope| {
            for _ in 0..self.workers {
                scope.spawn(|| {
                    while let Some(lane) = next() {
                        lane.run(self.cluster);
                    }
                });
            }
        });
        for lane in lanes {
            if let Some(project) = lane.project {
                self.projects.insert(lane.name, project);
            }
        }
    }
}

impl<'a> Lane<'a> {
    fn run(&mut self, cluster: &'a Cluster<'a>) {
        let mut storage = Storage::default();
        for step in std::mem::take(&mut self.steps) {
            if interrupt::is_requested() {
                return;
            }
            if let Step::Create(chosen) = step {
                storage = chosen;
                self.finish(cluster);
            }
            if let Err(error) = self.run_step(cluster, storage, &step) {
                self.fail(cluster, &step.to_string(), &error);
            }
            if matches!(step, Step::Pair(_)) {
                cluster.journal.count("pairs");
            }
        }
        if self.after == AfterSteps::EmptyProject {
            self.finish(cluster);
        }
    }

    /// Runs one step. If the lane has no project, as after a failure, this first creates one with a VM.
    fn run_step(&mut self, cluster: &'a Cluster<'a>, storage: Storage, step: &Step) -> Result<()> {
        if let Some(project) = &mut self.project {
            return project.run(step);
        }
        let project = self.project.insert(Project::new(cluster, &self.name)?);
        if !matches!(step, Step::Create(_)) {
            project.run(&Step::Create(storage))?;
        }
        project.run(step)
    }

    fn finish(&mut self, cluster: &Cluster<'_>) {
        if let Some(Err(error)) = self.project.as_mut().map(Project::finish) {
            self.fail(cluster, "the last check", &error);
        }
        self.project = None;
    }

    fn fail(&mut self, cluster: &Cluster<'_>, step: &str, error: &anyhow::Error) {
        let project = self.project.take();
        cluster
            .journal
            .fail(project.as_ref().map(|project| project.number), step, error);
        if let Some(Err(error)) = project.map(|project| project.clear()) {
            println!("  cannot clean up after `{step}`: {error:#}");
        }
    }
}
