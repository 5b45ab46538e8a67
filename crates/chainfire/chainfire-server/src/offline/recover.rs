//! Recovery from quorum loss: builds a new cluster from the data of the most up-to-date surviving member.
//!
//! Every acknowledged write was stored on a majority. Those that reached the survivor are in its state or in
//! its log, and it may not know that they were committed. Recovery therefore applies the entire log. This can
//! also apply entries that were never acknowledged, which is safe because their callers were told that the
//! outcome is unknown.

use std::{fs, path::PathBuf, sync::Arc};

use chainfire_member::{
    config::Config,
    incarnation,
    members::{begin::LOG_DIR, identity::MemberFile},
    node::GROUP,
    state::tables::Tables,
};
use raft_host::{DefaultFileSystem, GroupConfig, HostConfig};
use serde::Serialize;

use crate::offline::{
    build::{self, Build},
    error::OfflineError,
    folder::{self, Mark},
    inspect::{Condition, Inspection, inspect, open_state},
};

/// Temporary subdirectory of the staging directory that holds a copy of the survivor's log.
const OLD_LOG: &str = "old-log";

/// Options for [`recover`].
#[derive(Clone, Debug)]
pub struct RecoverOptions {
    /// Amount by which the revision is raised.
    pub bump: u32,
    /// Use this member's data instead of the most up-to-date member's.
    pub survivor: Option<String>,
    /// Recover even if a majority of the data directories is intact.
    pub force: bool,
    /// Name of the new incarnation. It must not have been used before.
    pub incarnation: String,
    /// Suffix for the names of the directories that keep the old data.
    pub stamp: String,
}

/// The result of a recovery.
#[derive(Clone, Debug, Serialize)]
pub struct Recovered {
    /// The member whose data was used. `None` if an interrupted run was finished.
    pub survivor: Option<String>,
    /// The state of each data directory before the recovery. Empty if an interrupted run was finished.
    pub found: Vec<Inspection>,
    /// Members of the new cluster.
    pub members: Vec<String>,
    /// Configured members that are not in the new cluster. Wipe their data directories, then add them with
    /// `member add`.
    pub missing: Vec<String>,
    /// The new cluster's incarnation.
    pub incarnation: String,
    /// The new cluster's id.
    pub cluster_id: u64,
    /// The new cluster's first revision. Earlier history is compacted.
    pub revision: i64,
    /// Number of entries that were in the survivor's log but not yet applied to its state.
    pub replayed: u64,
    /// The directories that keep the old data.
    pub kept: Vec<PathBuf>,
    /// Whether this run finished an interrupted one.
    pub resumed: bool,
}

/// Builds a new cluster of the members in `configs` from the data of the most up-to-date one.
///
/// All staging directories are complete before the first is swapped in. After a crash, the next run therefore
/// either starts over from the untouched old data or only finishes the swaps.
pub fn recover(configs: &[Config], options: &RecoverOptions) -> Result<Recovered, OfflineError> {
    build::check(configs)?;
    if let Some(incarnation) = interrupted(configs)? {
        return finish(configs, &incarnation, options, true);
    }
    for config in configs {
        folder::forget_mark(&config.service.data_dir)?;
    }
    let found: Vec<Inspection> = configs.iter().map(inspect).collect();
    let survivor = choose(configs, &found, options)?;
    // Keep the states open, and thereby locked, until the end, so that no member starts on a directory that
    // is being replaced.
    let old = open_state(survivor)?;
    let others: Vec<&Config> = configs
        .iter()
        .filter(|config| config.chainfire.member != survivor.chainfire.member)
        .collect();
    let _held = hold(&others)?;
    let names: Vec<String> = configs
        .iter()
        .map(|config| config.chainfire.member.clone())
        .collect();
    let first = Build::begin(survivor)?;
    first.copy_of(&old)?;
    let replayed = replay(survivor, &first)?;
    let revision = first.rebase(options.bump)?;
    first.begin_log(&options.incarnation, &names)?;
    let mut builds = Vec::new();
    for other in others {
        let build = Build::begin(other)?;
        build.copy_of(&first.tables)?;
        build.begin_log(&options.incarnation, &names)?;
        builds.push(build);
    }
    builds.push(first);
    for build in builds {
        build.complete(&options.incarnation)?;
    }
    let recovered = finish(configs, &options.incarnation, options, false)?;
    Ok(Recovered {
        survivor: Some(survivor.chainfire.member.clone()),
        found,
        revision,
        replayed,
        ..recovered
    })
}

/// Returns the incarnation of an earlier run that completed all staging directories but was interrupted while
/// swapping them in.
fn interrupted(configs: &[Config]) -> Result<Option<String>, OfflineError> {
    let mut token = None;
    for config in configs {
        if let Mark::Complete(found) = folder::mark(&folder::beside(&config.service.data_dir))? {
            token = Some(found);
        }
        if let Mark::Complete(found) = folder::mark(&config.service.data_dir)? {
            token = Some(found);
        }
    }
    let Some(token) = token else { return Ok(None) };
    for config in configs {
        let dir = &config.service.data_dir;
        let waits = folder::mark(&folder::beside(dir))? == Mark::Complete(token.clone());
        if !waits && !incarnation::read(dir).is_ok_and(|found| found == token) {
            return Ok(None);
        }
    }
    Ok(Some(token))
}

/// Swaps in all staging directories and builds the report.
fn finish(
    configs: &[Config],
    incarnation: &str,
    options: &RecoverOptions,
    resumed: bool,
) -> Result<Recovered, OfflineError> {
    let mut kept = Vec::new();
    for config in configs {
        kept.extend(folder::put_in_place(&config.service.data_dir, &options.stamp)?);
    }
    let members: Vec<String> = configs
        .iter()
        .map(|config| config.chainfire.member.clone())
        .collect();
    let first = configs.first().map(|config| &config.chainfire);
    let listed = first.into_iter().flat_map(|first| &first.members);
    let listed = listed.map(|member| member.name.clone());
    let revision = match configs.first() {
        Some(config) if resumed => open_state(config)?
            .meta()
            .map_err(|error| OfflineError::storage(&config.chainfire.member, &error))?
            .map_or(0, |meta| meta.revision),
        _ => 0,
    };
    Ok(Recovered {
        survivor: None,
        found: Vec::new(),
        missing: listed.filter(|name| !members.contains(name)).collect(),
        members,
        incarnation: incarnation.to_owned(),
        cluster_id: first.map_or(0, |first| {
            incarnation::applied_to(first, incarnation).cluster_id()
        }),
        revision,
        replayed: 0,
        kept,
        resumed,
    })
}

/// Chooses the member whose data is recovered. Fails if any member is running, or if a majority is intact and
/// `force` is not set.
pub(super) fn choose<'a>(
    configs: &'a [Config],
    found: &[Inspection],
    options: &RecoverOptions,
) -> Result<&'a Config, OfflineError> {
    if let Some(running) = found
        .iter()
        .find(|inspection| inspection.condition == Condition::Running)
    {
        return Err(OfflineError::Running {
            member: running.member.clone(),
        });
    }
    let sound = found
        .iter()
        .filter(|inspection| inspection.condition == Condition::Sound);
    // The configuration does not list members that joined later, so also use the membership in each log.
    let listed = configs.first().map_or(0, |config| config.chainfire.members.len());
    let members = sound
        .clone()
        .map(|inspection| inspection.members.len())
        .fold(listed, usize::max);
    if sound.clone().count() > members / 2 && !options.force {
        return Err(OfflineError::MajorityLeft {
            sound: sound.count(),
            members,
        });
    }
    let best = match &options.survivor {
        Some(name) if !found.iter().any(|inspection| inspection.member == *name) => {
            return Err(OfflineError::UnknownMember(name.clone()));
        }
        Some(name) => sound.clone().find(|inspection| inspection.member == *name),
        None => sound.clone().max_by_key(|inspection| inspection.rank()),
    };
    best.and_then(|best| {
        configs
            .iter()
            .find(|config| config.chainfire.member == best.member)
    })
    .ok_or_else(|| OfflineError::NoSurvivor {
        found: found
            .iter()
            .map(|inspection| {
                let why = inspection
                    .problem
                    .clone()
                    .unwrap_or_else(|| format!("{:?}", inspection.condition));
                format!(
                    "  {}: {}: {why}",
                    inspection.member,
                    inspection.data_dir.display()
                )
            })
            .collect::<Vec<_>>()
            .join("\n"),
    })
}

/// Opens, and thereby locks, the states of the members that are about to be replaced. Unusable states are
/// skipped, but a running member is an error.
fn hold(others: &[&Config]) -> Result<Vec<Tables>, OfflineError> {
    let mut held = Vec::new();
    for other in others {
        match open_state(other) {
            Ok(tables) => held.push(tables),
            Err(error @ OfflineError::Running { .. }) => return Err(error),
            // A damaged or missing state is expected during a recovery.
            Err(_) => {}
        }
    }
    Ok(held)
}

/// Applies the survivor's entire log to the copy of its state. Returns the number of entries applied.
fn replay(survivor: &Config, build: &Build<'_>) -> Result<u64, OfflineError> {
    let member = &survivor.chainfire.member;
    let dir = &survivor.service.data_dir;
    let copy = build.part.join(OLD_LOG);
    folder::copy(&dir.join(LOG_DIR), &copy)?;
    let life = incarnation::read(dir).map_err(|error| OfflineError::state(member, &error))?;
    let machine = build.machine()?;
    let before = raft_host::StateMachine::applied_index(&machine);
    let member_file = MemberFile::read(dir).map_err(|error| OfflineError::state(member, &error))?;
    let own = member_file.map_or_else(
        || incarnation::applied_to(&survivor.chainfire, &life).node_id(member),
        |file| file.id,
    );
    let host = HostConfig {
        node: own,
        log_dir: copy.clone(),
        ..HostConfig::default()
    };
    let group = GroupConfig {
        id: GROUP,
        initial: Vec::new(),
        machine: Box::new(machine),
    };
    let settled = raft_host::offline::settle(&host, Arc::new(DefaultFileSystem), group);
    let settled = settled.map_err(|error| OfflineError::Log {
        member: member.clone(),
        what: error.to_string(),
    })?;
    fs::remove_dir_all(&copy).map_err(folder::failed("remove", &copy))?;
    Ok(settled
        .last_index
        .saturating_sub(before.max(settled.first_index - 1)))
}
