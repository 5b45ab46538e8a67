//! Another release is tried: one process after the other starts again with it (decision 0070).
//!
//! ```text
//! noted ──> each: end, start, ready ──> all stay so for a while ──> it counts
//!                     └── one ends, or is not ready in time ──> those that were touched start with the old one
//! ```
//!
//! The supervisor itself stays the installed program, so no release can take the way back away.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use kindling_client::release::{Release, Releases, Trial};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::process::Process;
use super::{Supervisor, TICK, end};

/// How long a process may take to become ready.
const READY_LIMIT: Duration = Duration::from_secs(120);
/// So long must all of them live on.
const PROBATION: Duration = Duration::from_secs(5);
/// Longest question, and the longest wait for it.
const MAX_QUESTION: u64 = 1024;
const QUESTION_LIMIT: Duration = Duration::from_secs(2);

/// A process by its stage and its place there.
type Place = (usize, usize);

impl Supervisor {
    /// Answers one question of Kindling, and then makes the trial that it asks for.
    pub(super) async fn answer(&mut self, mut stream: UnixStream) -> Result<()> {
        let mut question = Vec::new();
        tokio::time::timeout(
            QUESTION_LIMIT,
            (&mut stream).take(MAX_QUESTION).read_to_end(&mut question),
        )
        .await??;
        let trial: Option<Trial> = serde_json::from_slice(&question)?;
        let answer = match &trial {
            Some(Trial { release }) if !self.shelf.program(release).is_file() => {
                Err(format!("this machine has no release {release}"))
            }
            _ => Ok(self.releases().await),
        };
        // This fails when the asker has given up, and then nothing is tried.
        stream.write_all(&serde_json::to_vec(&answer)?).await?;
        drop(stream);
        if let (Some(Trial { release }), Ok(_)) = (trial, answer) {
            let mut touched = Vec::new();
            match self.go_over(&release, &mut touched).await {
                Ok(()) => tracing::info!(%release, "the release stays"),
                Err(why) => self.go_back(&touched, format!("{why:#}")).await,
            }
            self.shelf.prune();
        }
        Ok(())
    }

    /// The supervisor before this one has ended during a trial.
    pub(super) async fn end_cut_off_trial(&mut self) {
        if self.shelf.choice.is_trying {
            self.go_back(&self.own_places(), "the trial was cut off".to_owned())
                .await;
        }
    }

    async fn releases(&self) -> Releases {
        let unready = async |process: &Process| {
            let is_ready = self.probe.is_ready(&process.wanted.ready).await;
            (!is_ready).then(|| process.wanted.name.clone())
        };
        let choice = self.shelf.choice.clone();
        Releases {
            running: choice.running,
            previous: choice.previous,
            failure: choice.failure,
            unready: join_all(self.stages.iter().flatten().map(unready))
                .await
                .into_iter()
                .flatten()
                .collect(),
        }
    }

    /// The processes that are `hearthd`, in the order of starting.
    fn own_places(&self) -> Vec<Place> {
        let stages = self.stages.iter().enumerate();
        let all = stages.flat_map(|(stage, processes)| (0..processes.len()).map(move |at| (stage, at)));
        all.filter(|(stage, at)| self.stages[*stage][*at].wanted.program.is_none())
            .collect()
    }

    fn at(&mut self, (stage, at): Place) -> &mut Process {
        &mut self.stages[stage][at]
    }

    async fn go_over(&mut self, release: &Release, touched: &mut Vec<Place>) -> Result<()> {
        self.shelf.choose(|choice| choice.is_trying = true)?;
        let mut started = Vec::new();
        for place in self.own_places() {
            touched.push(place);
            self.at(place).hearthd = self.shelf.program(release);
            started.push((place, self.restart(place).await?));
        }
        tokio::time::sleep(PROBATION).await;
        for (place, since) in started {
            self.wait_ready(place, since).await?;
        }
        self.shelf.choose(|choice| {
            choice.previous = Some(std::mem::replace(&mut choice.running, release.clone()));
            (choice.failure, choice.is_trying) = (None, false);
        })
    }

    async fn go_back(&mut self, touched: &[Place], why: String) {
        tracing::warn!(why, release = %self.shelf.choice.running, "the trial has failed; going back");
        for place in touched {
            self.at(*place).hearthd = self.shelf.running();
        }
        for place in touched {
            if let Err(error) = self.restart(*place).await {
                tracing::error!(%error, "the old release does not work either");
            }
        }
        if let Err(error) = self
            .shelf
            .choose(|choice| (choice.failure, choice.is_trying) = (Some(why), false))
        {
            tracing::error!(error = format!("{error:#}"), "cannot note the end of the trial");
        }
    }

    /// Ends a process and starts it; once it is ready, gives the time of that start.
    async fn restart(&mut self, place: Place) -> Result<Instant> {
        let process = self.at(place);
        end(std::slice::from_mut(process)).await;
        process.tick(Instant::now());
        let since = process
            .running_since()
            .with_context(|| format!("`{}` does not start", process.wanted.name))?;
        self.wait_ready(place, since).await?;
        Ok(since)
    }

    async fn wait_ready(&mut self, place: Place, since: Instant) -> Result<()> {
        let (begin, wanted) = (Instant::now(), &self.at(place).wanted);
        let (name, target) = (wanted.name.clone(), wanted.ready.clone());
        loop {
            ensure!(
                self.at(place).running_since() == Some(since),
                "`{name}` has ended"
            );
            if self.probe.is_ready(&target).await {
                return Ok(());
            }
            ensure!(
                begin.elapsed() < READY_LIMIT,
                "`{name}` is not ready after {READY_LIMIT:?}"
            );
            tokio::time::sleep(TICK).await;
            self.tick(self.stages.len());
        }
    }
}
