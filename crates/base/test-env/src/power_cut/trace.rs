//! Turns the output of `strace` into the calls that matter for durability.
//!
//! The traced test, called the scenario, has a work directory. Calls on paths below its `DATA_DIR`, the
//! scenario's directory, are kept. A write to its `MARKS_FILE` is a *mark*: an annotation by the test, such
//! as the end of a step.

use std::path::{Component, Path, PathBuf};

use super::{DATA_DIR, MARKS_FILE};

/// The system calls to trace. A `?` prefix marks a call that does not exist on every architecture.
const TRACED_CALLS: &str = "trace=?open,openat,?creat,write,writev,pwrite64,pwritev,pwritev2,ftruncate,truncate,fallocate,\
    sendfile,copy_file_range,splice,fsync,fdatasync,?mkdir,mkdirat,?rename,?renameat,renameat2,?link,linkat,?symlink,\
    symlinkat,?unlink,unlinkat,?rmdir";

/// A successful system call. Paths are relative to the scenario's directory.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// The scenario wrote its next mark.
    Mark,
    /// Creates a file or symbolic link, unless it exists.
    Create(PathBuf),
    CreateDir(PathBuf),
    Truncate(PathBuf),
    Write(PathBuf),
    Sync(PathBuf),
    Link {
        from: PathBuf,
        to: PathBuf,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Exchange {
        first: PathBuf,
        second: PathBuf,
    },
    Remove(PathBuf),
}

/// Returns the arguments for `strace`.
pub(super) fn arguments() -> [&'static str; 10] {
    [
        "-f",            // Follow threads and child processes.
        "--seccomp-bpf", // Stop the process only at the traced calls.
        "-qq",           // Print no messages about attaching and exiting.
        "-y",            // Print the path of each descriptor, as in `3</path>`.
        "-s0",           // Print no data.
        "-z",            // Print only successful calls, each on one line.
        "-e",
        "signal=none",
        "-e",
        TRACED_CALLS,
    ]
}

/// Parses a trace. Fails on any line that mentions `work_dir` but is not understood, so that no call is
/// silently missed.
pub(super) fn parse(trace: &str, work_dir: &Path) -> Result<Vec<Call>, String> {
    let work_dir_text = work_dir.to_string_lossy();
    let mut calls = Vec::new();
    for text in trace.lines().filter(|text| text.contains(&*work_dir_text)) {
        match Line::parse(text, work_dir).map(|line| line.meaning()) {
            Some(Meaning::Calls(line_calls)) => calls.extend(line_calls),
            Some(Meaning::Irrelevant) => {}
            Some(Meaning::NotUnderstood) | None => {
                return Err(format!("cannot interpret this system call: {text}"));
            }
        }
    }
    Ok(calls)
}

/// What a line of the trace means for the scenario's directory.
enum Meaning {
    Calls(Vec<Call>),
    /// The line changes nothing in that directory.
    Irrelevant,
    NotUnderstood,
}

/// One line of the trace: `PID NAME(ARGUMENT, ...) = RESULT`.
struct Line<'a> {
    name: &'a str,
    arguments: Vec<&'a str>,
    result: &'a str,
    work_dir: &'a Path,
}

impl<'a> Line<'a> {
    fn parse(text: &'a str, work_dir: &'a Path) -> Option<Self> {
        // For a thread that is killed on entering a call, strace prints only `PID ???(`, without a line break.
        let text = text.rsplit("???(").next()?;
        let (_pid, text) = text.split_once(' ')?;
        let (name, text) = text.trim_start().split_once('(')?;
        let (arguments, result) = text.rsplit_once(" = ")?;
        let arguments = arguments.trim_end().strip_suffix(')')?;
        Some(Self {
            name,
            arguments: arguments.split(", ").collect(),
            result,
            work_dir,
        })
    }

    /// Interprets the line. The numbers are the positions of the arguments that name the affected file.
    fn meaning(&self) -> Meaning {
        match self.name {
            "open" | "openat" | "creat" => Meaning::Calls(self.open_calls()),
            "write" if self.writes_mark() => Meaning::Calls(vec![Call::Mark]),
            // With this flag, `fallocate` only reserves space and does not change the contents.
            "fallocate" if self.arguments.get(1) == Some(&"FALLOC_FL_KEEP_SIZE") => Meaning::Irrelevant,
            "write" | "writev" | "pwrite64" | "pwritev" | "pwritev2" | "ftruncate" | "fallocate"
            | "sendfile" => call_on(Call::Write, self.resolve_descriptor(0)),
            "copy_file_range" | "splice" => call_on(Call::Write, self.resolve_descriptor(2)),
            // `truncate` may set any length, so it counts as a write. `Call::Truncate` empties the file.
            "truncate" => call_on(Call::Write, self.resolve_path(0)),
            "fsync" | "fdatasync" => call_on(Call::Sync, self.resolve_descriptor(0)),
            "mkdir" => call_on(Call::CreateDir, self.resolve_path(0)),
            "mkdirat" => call_on(Call::CreateDir, self.resolve_dir_and_path(0)),
            "symlink" => call_on(Call::Create, self.resolve_path(1)),
            "symlinkat" => call_on(Call::Create, self.resolve_dir_and_path(1)),
            "unlink" | "rmdir" => call_on(Call::Remove, self.resolve_path(0)),
            "unlinkat" => call_on(Call::Remove, self.resolve_dir_and_path(0)),
            "link" | "rename" => self.link_or_rename(self.resolve_path(0), self.resolve_path(1)),
            "linkat" | "renameat" | "renameat2" => {
                self.link_or_rename(self.resolve_dir_and_path(0), self.resolve_dir_and_path(2))
            }
            _ => Meaning::NotUnderstood,
        }
    }

    /// Whether the first argument is a descriptor of the marks file.
    fn writes_mark(&self) -> bool {
        let path = self
            .arguments
            .first()
            .and_then(|argument| descriptor_path(argument));
        path == Some(self.work_dir.join(MARKS_FILE))
    }

    /// Returns the changes that opening a file makes. The file's path is taken from the returned descriptor.
    fn open_calls(&self) -> Vec<Call> {
        let mut calls = Vec::new();
        if let Some(path) = descriptor_path(self.result).and_then(|path| self.scenario_path(&path)) {
            if self.name == "creat" || self.has_flag("O_CREAT") {
                calls.push(Call::Create(path.clone()));
            }
            if self.name == "creat" || self.has_flag("O_TRUNC") {
                calls.push(Call::Truncate(path));
            }
        }
        calls
    }

    /// A path is `None` if it is outside the scenario's directory. The model cannot follow a file across that
    /// boundary, so such a line is not understood.
    fn link_or_rename(&self, from: Option<PathBuf>, to: Option<PathBuf>) -> Meaning {
        let (Some(from), Some(to)) = (from, to) else {
            return Meaning::NotUnderstood;
        };
        let call = if self.name.starts_with("link") {
            Call::Link { from, to }
        } else if self.has_flag("RENAME_EXCHANGE") {
            Call::Exchange {
                first: from,
                second: to,
            }
        } else {
            Call::Rename { from, to }
        };
        Meaning::Calls(vec![call])
    }

    fn has_flag(&self, flag: &str) -> bool {
        let mut flags = self.arguments.iter().flat_map(|argument| argument.split('|'));
        flags.any(|candidate| candidate == flag)
    }

    /// Resolves the argument at `index`, which is a descriptor.
    fn resolve_descriptor(&self, index: usize) -> Option<PathBuf> {
        let path = descriptor_path(self.arguments.get(index)?)?;
        self.scenario_path(&path)
    }

    /// Resolves the argument at `index`, which is a quoted path.
    fn resolve_path(&self, index: usize) -> Option<PathBuf> {
        let path = self.arguments.get(index)?.trim_matches('"');
        self.scenario_path(Path::new(path))
    }

    /// Resolves the two arguments at `index`: a directory descriptor, and a path that may be relative to it.
    fn resolve_dir_and_path(&self, index: usize) -> Option<PathBuf> {
        let dir = descriptor_path(self.arguments.get(index)?).unwrap_or_default();
        let path = self.arguments.get(index + 1)?.trim_matches('"');
        self.scenario_path(&dir.join(path))
    }

    /// Makes `path` relative to the scenario's directory, or returns `None` if it is outside.
    fn scenario_path(&self, path: &Path) -> Option<PathBuf> {
        let mut normalized = PathBuf::new();
        for component in path.components() {
            if component == Component::ParentDir {
                normalized.pop();
            } else {
                normalized.push(component);
            }
        }
        let relative = normalized.strip_prefix(self.work_dir.join(DATA_DIR)).ok()?;
        Some(relative.to_owned())
    }
}

/// Builds a call on `path`, which is `None` if the file is not in the scenario's directory.
fn call_on(build_call: fn(PathBuf) -> Call, path: Option<PathBuf>) -> Meaning {
    match path {
        Some(path) => Meaning::Calls(vec![build_call(path)]),
        None => Meaning::Irrelevant,
    }
}

/// Extracts the path from a descriptor such as `3</path>`. Returns `None` if the file has been deleted.
fn descriptor_path(text: &str) -> Option<PathBuf> {
    let (_number, rest) = text.split_once('<')?;
    let path = rest.strip_suffix('>')?;
    if path.ends_with(" (deleted)") {
        return None;
    }
    Some(path.into())
}
