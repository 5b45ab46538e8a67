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
    /// The database keys and DNS records that must survive every event.
    pub(super) records: Records,
    /// The guests for host network faults. Set only between two consecutive such events on one machine.
    pub(super) host_fault_fixture: Option<HostFaultFixture<'a>>,
    /// Set only between two consecutive lines that damage a copy.
    pub(super) is_scrubbing: bool,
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
            is_scrubbing: false,
            workers,
        })
    }

    /// Runs a whole script. If a lane fails, the failure is recorded and the lane continues in a new project.
    /// Any other failure ends the run.
    pub(super) fn run(&mut self, script: &[Line]) -> Result<()> {
        self.run_part(script, AfterSteps::EmptyProject)
    }

    /// Runs one part of a script. `after` says what happens to the lanes' projects at the end.
    pub(super) fn run_part(&mut self, script: &[Line], after: AfterSteps) -> Result<()> {
        // Steps are collected per lane until an event, a crash or the end of the script, and then run
        // together.
        let mut queued_steps = BTreeMap::<String, Vec<Step>>::new();
        for (index, line) in script.iter().enumerate() {
            if interrupt::is_requested() {
                break;
            }
            match line {
                Line::Lane(lane, step) if step.crashes() => {
                    self.run_lanes(std::mem::take(&mut queued_steps), AfterSteps::KeepProject);
                    // A crash cuts a machine's power, so its step runs while no other lane is active.
                    let crash_step = BTreeMap::from([(lane.clone(), vec![step.clone()])]);
                    self.run_lanes(crash_step, AfterSteps::KeepProject);
                    self.check_recovered()?;
                }
                Line::Lane(lane, step) => queued_steps.entry(lane.clone()).or_default().push(step.clone()),
                Line::Event(event, machine) => {
                    self.run_lanes(std::mem::take(&mut queued_steps), AfterSteps::KeepProject);
                    let project = None;
                    self.cluster.journal.record(project, line.clone());
                    self.run_event(*event, *machine, script.get(index + 1))?;
                }
                Line::Damage(damage) => {
                    self.run_lanes(std::mem::take(&mut queued_steps), AfterSteps::KeepProject);
                    let project = None;
                    self.cluster.journal.record(project, line.clone());
                    self.run_damage(*damage, script.get(index + 1))?;
                }
            }
        }
        // Include the lanes that have no steps left, so that `after` applies to them too.
        for lane in self.projects.keys() {
            queued_steps.entry(lane.clone()).or_default();
        }
        self.run_lanes(queued_steps, after);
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
        // Each lane owns its project while it runs, and hands it back afterwards.
        let mut lanes = vec![];
        for (name, lane_steps) in steps {
            lanes.push(Lane {
                project: self.projects.remove(&name),
                name,
                steps: lane_steps,
                after,
            });
        }
        let queue = Mutex::new(lanes.iter_mut());
        // This closure releases the queue's lock before the lane runs.
        let next_lane = || lock(&queue).next();
        std::thread::scope(|scope| {
            for _ in 0..self.workers {
                scope.spawn(|| {
                    while let Some(lane) = next_lane() {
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
        // After a failure, the lane's new project uses the storage of the last `Create` step.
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

    /// Runs the final checks of the lane's project, if there is one, and drops the project.
    fn finish(&mut self, cluster: &Cluster<'_>) {
        if let Some(project) = &mut self.project
            && let Err(error) = project.finish()
        {
            self.fail(cluster, "the last check", &error);
        }
        self.project = None;
    }

    /// Records the failure, and abandons the lane's project after deleting its resources.
    fn fail(&mut self, cluster: &Cluster<'_>, step: &str, error: &anyhow::Error) {
        let project = self.project.take();
        let project_number = project.as_ref().map(|project| project.number);
        cluster.journal.fail(project_number, step, error);
        if let Some(project) = project
            && let Err(error) = project.clear()
        {
            println!("  cannot clean up after `{step}`: {error:#}");
        }
    }
}
