//! Recovery from quorum loss: builds a new cluster from the data of the most up-to-date surviving member.
//!
//! Every acknowledged write was stored on a majority. Those that reached the survivor are in its state or in
//! its log. The survivor may not know that they were committed, so recovery applies its entire log. This can
//! also apply entries that were never acknowledged, which is safe because their callers were told that the
//! outcome is unknown.
//!
//! Each member's new data is built in a *staging* directory and then swapped in. A *marker* file in it
//! records that it is complete. The *incarnation* is a suffix of the cluster's name that gives the new
//! cluster new IDs.

use std::{fs, path::PathBuf, sync::Arc};

use chainfire_member::{
    config::Config, data_dir::LOG_DIR, incarnation, members::identity::MemberFile, node::GROUP,
    state::tables::Tables,
};
use raft_host::{DefaultFileSystem, GroupConfig, HostConfig};
use serde::Serialize;

use crate::offline::{
    build::{self, DataDirBuilder},
    data_dir::{self, Marker},
    error::OfflineError,
    inspect::{Condition, Inspection, inspect, open_state},
};

/// Temporary subdirectory of the staging directory that holds a copy of the survivor's log.
const OLD_LOG_DIR: &str = "old-log";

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
pub struct RecoveryReport {
    /// The member whose data was used. `None` if an interrupted run was finished.
    pub survivor: Option<String>,
    /// The state of each data directory before the recovery. Empty if an interrupted run was finished.
    #[serde(rename = "found")]
    pub inspections: Vec<Inspection>,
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
    #[serde(rename = "kept")]
    pub old_data_dirs: Vec<PathBuf>,
    /// Whether this run finished an interrupted one.
    pub resumed: bool,
}

/// Builds a new cluster of the members in `configs` from the data of the most up-to-date one.
///
/// All staging directories are complete before the first is swapped in. After a crash, the next run therefore
/// either starts over from the untouched old data or only finishes the swaps.
pub fn recover(configs: &[Config], options: &RecoverOptions) -> Result<RecoveryReport, OfflineError> {
    build::check_configs(configs)?;
    if let Some(incarnation) = interrupted_incarnation(configs)? {
        return resume(configs, &incarnation, options);
    }

    // No run can be resumed, so any marker in a data directory is stale.
    for config in configs {
        data_dir::remove_marker(&config.service.data_dir)?;
    }
    let inspections: Vec<Inspection> = configs.iter().map(inspect).collect();
    let survivor = choose_survivor(configs, &inspections, options)?;

    // Keep the states open, and thereby locked, until the end, so that no member starts on a directory that
    // is being replaced.
    let survivor_state = open_state(survivor)?;
    let others: Vec<&Config> = configs
        .iter()
        .filter(|config| config.chainfire.member != survivor.chainfire.member)
        .collect();
    let _other_states = lock_states(&others)?;
    let names = member_names(configs);

    // Build the new state from a copy of the survivor's state and log.
    let survivor_build = DataDirBuilder::begin(survivor)?;
    survivor_build.copy_from(&survivor_state)?;
    let replayed = replay(survivor, &survivor_build)?;
    let revision = survivor_build.rebase(options.bump)?;
    survivor_build.begin_log(&options.incarnation, &names)?;

    // Every other member starts with a copy of that state.
    let mut builds = Vec::new();
    for other in others {
        let build = DataDirBuilder::begin(other)?;
        build.copy_from(&survivor_build.tables)?;
        build.begin_log(&options.incarnation, &names)?;
        builds.push(build);
    }
    builds.push(survivor_build);
    for build in builds {
        build.complete(&options.incarnation)?;
    }
    let recovered = swap_in_all(configs, &options.incarnation, options)?;
    Ok(RecoveryReport {
        survivor: Some(survivor.chainfire.member.clone()),
        inspections,
        revision,
        replayed,
        ..recovered
    })
}

fn member_names(configs: &[Config]) -> Vec<String> {
    configs
        .iter()
        .map(|config| config.chainfire.member.clone())
        .collect()
}

/// Finishes the swaps of the interrupted run that built `incarnation`.
fn resume(
    configs: &[Config],
    incarnation: &str,
    options: &RecoverOptions,
) -> Result<RecoveryReport, OfflineError> {
    let mut report = swap_in_all(configs, incarnation, options)?;
    report.resumed = true;
    if let Some(config) = configs.first() {
        report.revision = stored_revision(config)?;
    }
    Ok(report)
}

/// Returns the incarnation of an earlier run that completed all staging directories but was interrupted while
/// swapping them in.
fn interrupted_incarnation(configs: &[Config]) -> Result<Option<String>, OfflineError> {
    // A complete marker holds the incarnation of the run that wrote it. The marker is in the staging
    // directory before the swap, and in the data directory right after it.
    let mut marked_incarnation = None;
    for config in configs {
        let dir = &config.service.data_dir;
        if let Marker::Complete(recorded) = data_dir::read_marker(&data_dir::staging_path(dir))? {
            marked_incarnation = Some(recorded);
        }
        if let Marker::Complete(recorded) = data_dir::read_marker(dir)? {
            marked_incarnation = Some(recorded);
        }
    }
    let Some(marked_incarnation) = marked_incarnation else {
        return Ok(None);
    };

    // The run can be finished only if every member's new data is either staged or already in place.
    for config in configs {
        let dir = &config.service.data_dir;
        let is_staged = data_dir::read_marker(&data_dir::staging_path(dir))?
            == Marker::Complete(marked_incarnation.clone());
        if is_staged {
            continue;
        }
        let is_swapped_in = incarnation::read(dir).is_ok_and(|recorded| recorded == marked_incarnation);
        if !is_swapped_in {
            return Ok(None);
        }
    }
    Ok(Some(marked_incarnation))
}

fn stored_revision(config: &Config) -> Result<i64, OfflineError> {
    let meta = open_state(config)?
        .meta()
        .map_err(|error| OfflineError::storage(&config.chainfire.member, &error))?;
    Ok(meta.map_or(0, |meta| meta.revision))
}

/// Swaps in all staging directories and builds the report. The caller adds the revision and what it knows
/// about the survivor.
fn swap_in_all(
    configs: &[Config],
    incarnation: &str,
    options: &RecoverOptions,
) -> Result<RecoveryReport, OfflineError> {
    let mut old_data_dirs = Vec::new();
    for config in configs {
        old_data_dirs.extend(data_dir::swap_in(&config.service.data_dir, &options.stamp)?);
    }
    let members = member_names(configs);
    let mut missing = Vec::new();
    let mut cluster_id = 0;
    // All configurations describe the same cluster, so the first stands for all.
    if let Some(first) = configs.first() {
        for configured in &first.chainfire.members {
            if !members.contains(&configured.name) {
                missing.push(configured.name.clone());
            }
        }
        cluster_id = incarnation::apply_to_config(&first.chainfire, incarnation).cluster_id();
    }
    Ok(RecoveryReport {
        survivor: None,
        inspections: Vec::new(),
        missing,
        members,
        incarnation: incarnation.to_owned(),
        cluster_id,
        revision: 0,
        replayed: 0,
        old_data_dirs,
        resumed: false,
    })
}

/// Chooses the member whose data is recovered. Fails if any member is running, or if a majority is intact and
/// `force` is not set.
pub(super) fn choose_survivor<'a>(
    configs: &'a [Config],
    inspections: &[Inspection],
    options: &RecoverOptions,
) -> Result<&'a Config, OfflineError> {
    if let Some(running) = inspections
        .iter()
        .find(|inspection| inspection.condition == Condition::Running)
    {
        return Err(OfflineError::Running {
            member: running.member.clone(),
        });
    }

    let intact: Vec<&Inspection> = inspections
        .iter()
        .filter(|inspection| inspection.condition == Condition::Sound)
        .collect();
    // The configuration does not list members that joined later, so also use the membership in each log.
    let mut cluster_size = configs.first().map_or(0, |config| config.chainfire.members.len());
    for inspection in &intact {
        cluster_size = cluster_size.max(inspection.members.len());
    }
    if intact.len() > cluster_size / 2 && !options.force {
        return Err(OfflineError::MajorityIntact {
            intact: intact.len(),
            members: cluster_size,
        });
    }

    let chosen = match &options.survivor {
        Some(name) => {
            let is_known = inspections.iter().any(|inspection| inspection.member == *name);
            if !is_known {
                return Err(OfflineError::UnknownMember(name.clone()));
            }
            intact.into_iter().find(|inspection| inspection.member == *name)
        }
        None => intact.into_iter().max_by_key(|inspection| inspection.rank()),
    };
    let no_survivor = || OfflineError::NoSurvivor {
        details: describe_problems(inspections),
    };
    let chosen = chosen.ok_or_else(no_survivor)?;
    configs
        .iter()
        .find(|config| config.chainfire.member == chosen.member)
        .ok_or_else(no_survivor)
}

/// Returns one line for each data directory, with its problem or else its condition.
fn describe_problems(inspections: &[Inspection]) -> String {
    let mut lines = Vec::new();
    for inspection in inspections {
        let reason = match &inspection.problem {
            Some(problem) => problem.clone(),
            None => format!("{:?}", inspection.condition),
        };
        lines.push(format!(
            "  {}: {}: {reason}",
            inspection.member,
            inspection.data_dir.display()
        ));
    }
    lines.join("\n")
}

/// Opens, and thereby locks, the states of the members that are about to be replaced. Unusable states are
/// skipped, but a running member is an error.
fn lock_states(others: &[&Config]) -> Result<Vec<Tables>, OfflineError> {
    let mut states = Vec::new();
    for other in others {
        match open_state(other) {
            Ok(tables) => states.push(tables),
            Err(error @ OfflineError::Running { .. }) => return Err(error),
            // A damaged or missing state is expected during a recovery.
            Err(_) => {}
        }
    }
    Ok(states)
}

/// Applies the survivor's entire log to the copy of its state. Returns the number of entries applied.
fn replay(survivor: &Config, build: &DataDirBuilder<'_>) -> Result<u64, OfflineError> {
    let member = &survivor.chainfire.member;
    let dir = &survivor.service.data_dir;
    let log_copy = build.staging_dir.join(OLD_LOG_DIR);
    data_dir::copy(&dir.join(LOG_DIR), &log_copy)?;
    let old_incarnation = incarnation::read(dir).map_err(|error| OfflineError::state(member, &error))?;
    let machine = build.open_state_machine()?;
    let applied_before = raft_host::StateMachine::applied_index(&machine);
    let member_file = MemberFile::read(dir).map_err(|error| OfflineError::state(member, &error))?;
    let own_id = match member_file {
        Some(file) => file.id,
        // Without a member file, the ID is derived from the names of the cluster and the member.
        None => incarnation::apply_to_config(&survivor.chainfire, &old_incarnation).node_id(member),
    };
    let host = HostConfig {
        node: own_id,
        log_dir: log_copy.clone(),
        ..HostConfig::default()
    };
    let group = GroupConfig {
        id: GROUP,
        initial: Vec::new(),
        machine: Box::new(machine),
    };
    let log_summary = raft_host::offline::force_apply(&host, Arc::new(DefaultFileSystem), group);
    let log_summary = log_summary.map_err(|error| OfflineError::Log {
        member: member.clone(),
        reason: error.to_string(),
    })?;
    fs::remove_dir_all(&log_copy).map_err(data_dir::io_error("remove", &log_copy))?;
    // The replay starts after the state's applied index. A state that was never written has index 0, which is
    // before the start of the log. The replay then starts at the log's first entry.
    let last_skipped_index = applied_before.max(log_summary.first_index - 1);
    Ok(log_summary.last_index.saturating_sub(last_skipped_index))
}
