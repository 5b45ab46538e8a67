//! Replays a trace of system calls on the file system model, and reports what a power cut could break.
//!
//! The scenario (the test) divides the trace into *steps*. A step ends when it is *acknowledged*, which means
//! that the code under test has reported it as complete. The rules are numbered as in the parent module, and
//! each is stated at the function that checks it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::model::{Change, ChangeKind, FileSystem};
use super::trace::Call;

/// Patterns of temporary files. Nothing refers to such a file yet, so it may be renamed into place or removed
/// in any order.
const TEMPORARY_PATTERNS: [&str; 3] = ["*.new", "*.part", "*.tmp"];
/// The scenario's directory, to which all paths are relative.
const ROOT_DIR: &str = "";

/// An annotation that a scenario records between system calls.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mark {
    /// Everything so far counts as synced, and a new step begins.
    AssumeDurable,
    /// The program has reported success, which ends a step.
    Acknowledge,
    /// Changes to the paths that match a pattern are not checked.
    Ignore,
    /// The ordering rules do not apply to the paths that match a pattern.
    AnyOrder,
    /// Until the step ends, some file that matches a pattern must be durable at every moment.
    Protect,
}

impl Mark {
    const ALL: [Self; 5] = [
        Self::AssumeDurable,
        Self::Acknowledge,
        Self::Ignore,
        Self::AnyOrder,
        Self::Protect,
    ];

    /// Returns the mark's line in the marks file. `text` is the step's name or the pattern.
    pub(super) fn line(self, text: &str) -> String {
        format!("{self:?} {text}\n")
    }

    fn parse(line: &str) -> Option<(Self, &str)> {
        let (name, text) = line.split_once(' ')?;
        let mark = Self::ALL.into_iter().find(|mark| format!("{mark:?}") == name)?;
        Some((mark, text))
    }
}

/// The state accumulated since the last acknowledgement.
#[derive(Default)]
struct Step<'a> {
    has_changes: bool,
    /// Durable files that were removed or truncated.
    destroyed: BTreeSet<PathBuf>,
    protected: Vec<&'a str>,
    violations: BTreeSet<String>,
}

struct Replay<'a> {
    files: FileSystem,
    /// Patterns from [`Mark::Ignore`].
    ignored: Vec<&'a str>,
    /// Patterns from [`Mark::AnyOrder`].
    any_order: Vec<&'a str>,
    has_acknowledgement: bool,
    step: Step<'a>,
    /// The violations of all acknowledged steps.
    violations: Vec<String>,
}

/// Replays `calls` and returns the rule violations, each prefixed with the name of its step. `marks` has one
/// line for each [`Call::Mark`], in the same order.
pub(super) fn replay(calls: &[Call], marks: &str) -> Result<Vec<String>, String> {
    let mut replay = Replay {
        files: FileSystem::new(),
        ignored: Vec::new(),
        any_order: Vec::new(),
        has_acknowledgement: false,
        step: Step::default(),
        violations: Vec::new(),
    };
    let mut marks = marks.lines();
    for call in calls {
        if *call == Call::Mark {
            let (mark, text) = marks.next().and_then(Mark::parse).ok_or("a mark is unreadable")?;
            replay.handle_mark(mark, text);
        } else {
            replay.handle_call(call)?;
        }
    }
    if marks.next().is_some() {
        return Err("the trace lacks some of the scenario's marks".to_owned());
    }
    if !replay.has_acknowledgement {
        return Err("the scenario acknowledges nothing".to_owned());
    }
    Ok(replay.violations)
}

impl<'a> Replay<'a> {
    fn handle_mark(&mut self, mark: Mark, text: &'a str) {
        match mark {
            Mark::AssumeDurable => {
                self.step = Step::default();
                self.files.sync_everything();
            }
            Mark::Acknowledge => self.acknowledge(text),
            Mark::Ignore => self.ignored.push(text),
            Mark::AnyOrder => self.any_order.push(text),
            Mark::Protect => self.step.protected.push(text),
        }
    }

    fn handle_call(&mut self, call: &Call) -> Result<(), String> {
        self.check_before(call);
        if self.apply(call).is_none() {
            return Err(format!(
                "the trace does not show where this path came from: {call:?}"
            ));
        }
        self.check_protected();
        Ok(())
    }

    /// Applies `call` to the model. Returns `None` if the model does not know its path.
    fn apply(&mut self, call: &Call) -> Option<()> {
        let files = &mut self.files;
        match call {
            Call::Create(path) | Call::CreateDir(path) => files.create(path),
            Call::Truncate(path) if files.has_data(path) => files.write(path),
            // Truncating an empty file changes nothing.
            Call::Truncate(_) => Some(()),
            Call::Mark => Some(()),
            Call::Write(path) => files.write(path),
            Call::Sync(path) => files.sync(path),
            Call::Link { from, to } => {
                let inode = files.find(from)?;
                files.link(inode, to)
            }
            Call::Rename { from, to } => {
                let inode = files.unlink(from)?;
                files.link(inode, to)
            }
            Call::Exchange { first, second } => {
                let first_inode = files.find(first)?;
                let second_inode = files.find(second)?;
                files.link(second_inode, first)?;
                files.link(first_inode, second)
            }
            // The path may be unknown, because the trace does not show the creation of sockets.
            Call::Remove(path) => {
                files.unlink(path);
                Some(())
            }
        }
    }

    /// Checks the rules that depend on the state before `call`, and notes whether the step has changed
    /// anything.
    fn check_before(&mut self, call: &Call) {
        let changed_path = match call {
            Call::Mark | Call::Sync(_) => return,
            // Opening an existing file with `O_CREAT` changes nothing.
            Call::Create(path) if self.files.find(path).is_some() => return,
            Call::Create(path) | Call::CreateDir(path) | Call::Write(path) => path,
            Call::Truncate(path) => {
                if self.files.has_data(path) {
                    self.record_destruction(path);
                }
                path
            }
            Call::Link { from, to } => {
                self.check_source_is_durable(from, to);
                to
            }
            Call::Rename { from, to }
            | Call::Exchange {
                first: from,
                second: to,
            } => {
                self.check_source_is_durable(from, to);
                self.check_order(from, to, "is put in place");
                to
            }
            Call::Remove(path) => {
                let is_durable_name = self.files.find_synced(path).is_some();
                if is_durable_name {
                    self.check_order(path, path, "is removed");
                }
                self.record_destruction(path);
                path
            }
        };
        if !self.is_ignored(changed_path) {
            self.step.has_changes = true;
        }
    }

    /// Checks rule 2: the contents of `from` must be durable before it is renamed or linked.
    fn check_source_is_durable(&mut self, from: &Path, to: &Path) {
        if self.is_ignored(to) {
            return;
        }
        for change in self.unsynced(from) {
            self.report(format!("`{}` appears while {change}", to.display()));
        }
    }

    /// Checks rule 3: earlier writes and new names must be durable before `target` is replaced or removed.
    /// `source` is the name that disappears: the old name in a rename, and `target` itself in a removal.
    /// `action` describes the call in the message.
    fn check_order(&mut self, source: &Path, target: &Path, action: &str) {
        if !self.is_ordered(target) {
            return;
        }
        for change in self.unsynced(Path::new(ROOT_DIR)) {
            // Removals may become durable in any order. Changes at or below `source` move or vanish with it.
            let is_exempt = change.kind == ChangeKind::Removal || change.path.starts_with(source);
            if !is_exempt {
                self.report(format!("`{}` {action} while {change}", target.display()));
            }
        }
    }

    /// Notes that a durable file is removed or truncated. Rule 4 forbids the same step to recreate it.
    fn record_destruction(&mut self, path: &Path) {
        if self.is_ordered(path) && self.files.find_synced(path).is_some() {
            self.step.destroyed.insert(path.to_owned());
        }
    }

    /// Checks rule 5: for each protected pattern, a matching file must survive a power cut.
    fn check_protected(&mut self) {
        for pattern in self.step.protected.clone() {
            let paths = self.files.tree(Path::new(ROOT_DIR));
            let is_durable_match =
                |path: &PathBuf| matches_any(&[pattern], path) && self.files.survives(path);
            if !paths.iter().any(is_durable_match) {
                self.report(format!("for a moment, no file `{pattern}` is durable"));
            }
        }
    }

    /// Ends a step and checks rules 1, 4 and 6: everything is durable, no file was destroyed and then
    /// recreated, and something changed.
    fn acknowledge(&mut self, name: &str) {
        for change in self.unsynced(Path::new(ROOT_DIR)) {
            self.report(format!("acknowledged while {change}"));
        }
        for path in self.step.destroyed.clone() {
            if self.files.find(&path).is_some() {
                self.report(format!("`{}` is destroyed before it is replaced", path.display()));
            }
        }
        if !self.step.has_changes {
            self.report("nothing was changed".to_owned());
        }
        self.has_acknowledgement = true;
        let step = std::mem::take(&mut self.step);
        let named_violations = step
            .violations
            .iter()
            .map(|violation| format!("{name}: {violation}"));
        self.violations.extend(named_violations);
    }

    fn report(&mut self, violation: String) {
        self.step.violations.insert(violation);
    }

    /// Returns the unsynced changes at or below `path`, except for those to ignored paths.
    fn unsynced(&self, path: &Path) -> Vec<Change> {
        let mut changes = self.files.unsynced(path);
        changes.retain(|change| !self.is_ignored(&change.path));
        changes
    }

    fn is_ignored(&self, path: &Path) -> bool {
        matches_any(&self.ignored, path)
    }

    /// Returns whether the ordering rules, 3 and 4, apply to `path`.
    fn is_ordered(&self, path: &Path) -> bool {
        !self.is_ignored(path)
            && !matches_any(&self.any_order, path)
            && !matches_any(&TEMPORARY_PATTERNS, path)
    }
}

/// Returns whether a pattern matches `path`, or a suffix of it that starts after a `/`.
fn matches_any(patterns: &[&str], path: &Path) -> bool {
    let text = path.to_string_lossy();
    let suffixes = text.match_indices('/').map(|(index, _)| &text[index + 1..]);
    let mut candidates = std::iter::once(&*text).chain(suffixes);
    candidates.any(|candidate| patterns.iter().any(|pattern| matches(pattern, candidate)))
}

/// Matches `text` against a pattern in which `*` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((literal, after_star)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let Some(after_literal) = text.strip_prefix(literal) else {
        return false;
    };
    // Try every length for the text that `*` stands for. `get` skips offsets inside a character.
    (0..=after_literal.len())
        .filter_map(|skipped| after_literal.get(skipped..))
        .any(|rest| matches(after_star, rest))
}
