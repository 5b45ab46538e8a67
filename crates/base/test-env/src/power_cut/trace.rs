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
        let Some(line_calls) = Line::split(text, work_dir).and_then(|line| line.calls()) else {
            return Err(format!("cannot interpret this system call: {text}"));
        };
        calls.extend(line_calls);
    }
    Ok(calls)
}

/// One line of the trace: `PID NAME(ARGUMENT, ...) = RESULT`.
struct Line<'a> {
    name: &'a str,
    arguments: Vec<&'a str>,
    result: &'a str,
    work_dir: &'a Path,
}

impl<'a> Line<'a> {
    fn split(text: &'a str, work_dir: &'a Path) -> Option<Self> {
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

    /// Returns the calls that this line stands for, or `None` if it is not understood. The numbers are the
    /// positions of the arguments that name the affected file.
    fn calls(&self) -> Option<Vec<Call>> {
        // `call` is `None` if the line is understood but changes nothing in the scenario's directory. A link
        // or rename with a path outside that directory counts as not understood.
        let call = match self.name {
            "open" | "openat" | "creat" => return Some(self.open_calls()),
            "write" if self.writes_mark() => Some(Call::Mark),
            // With this flag, `fallocate` only reserves space and does not change the contents.
            "fallocate" if self.arguments.get(1) == Some(&"FALLOC_FL_KEEP_SIZE") => None,
            "write" | "writev" | "pwrite64" | "pwritev" | "pwritev2" | "ftruncate" | "fallocate"
            | "sendfile" => self.descriptor(0).map(Call::Write),
            "copy_file_range" | "splice" => self.descriptor(2).map(Call::Write),
            "truncate" => self.path(0).map(Call::Write),
            "fsync" | "fdatasync" => self.descriptor(0).map(Call::Sync),
            "mkdir" => self.path(0).map(Call::CreateDir),
            "mkdirat" => self.path_at(0).map(Call::CreateDir),
            "symlink" => self.path(1).map(Call::Create),
            "symlinkat" => self.path_at(1).map(Call::Create),
            "unlink" | "rmdir" => self.path(0).map(Call::Remove),
            "unlinkat" => self.path_at(0).map(Call::Remove),
            "link" | "rename" => {
                let from = self.path(0)?;
                let to = self.path(1)?;
                Some(self.link_or_rename(from, to))
            }
            "linkat" | "renameat" | "renameat2" => {
                let from = self.path_at(0)?;
                let to = self.path_at(2)?;
                Some(self.link_or_rename(from, to))
            }
            _ => return None,
        };
        Some(call.into_iter().collect())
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
        if let Some(path) = descriptor_path(self.result).and_then(|path| self.relative(&path)) {
            if self.name == "creat" || self.has_flag("O_CREAT") {
                calls.push(Call::Create(path.clone()));
            }
            if self.name == "creat" || self.has_flag("O_TRUNC") {
                calls.push(Call::Truncate(path));
            }
        }
        calls
    }

    fn link_or_rename(&self, from: PathBuf, to: PathBuf) -> Call {
        if self.name.starts_with("link") {
            Call::Link { from, to }
        } else if self.has_flag("RENAME_EXCHANGE") {
            Call::Exchange {
                first: from,
                second: to,
            }
        } else {
            Call::Rename { from, to }
        }
    }

    fn has_flag(&self, flag: &str) -> bool {
        let mut flags = self.arguments.iter().flat_map(|argument| argument.split('|'));
        flags.any(|candidate| candidate == flag)
    }

    /// Resolves the argument at `index`, which is a descriptor.
    fn descriptor(&self, index: usize) -> Option<PathBuf> {
        let path = descriptor_path(self.arguments.get(index)?)?;
        self.relative(&path)
    }

    /// Resolves the argument at `index`, which is a quoted path.
    fn path(&self, index: usize) -> Option<PathBuf> {
        let path = self.arguments.get(index)?.trim_matches('"');
        self.relative(Path::new(path))
    }

    /// Resolves the two arguments at `index`: a directory descriptor, and a path that may be relative to it.
    fn path_at(&self, index: usize) -> Option<PathBuf> {
        let dir = descriptor_path(self.arguments.get(index)?).unwrap_or_default();
        let path = self.arguments.get(index + 1)?.trim_matches('"');
        self.relative(&dir.join(path))
    }

    /// Makes `path` relative to the scenario's directory, or returns `None` if it is outside.
    fn relative(&self, path: &Path) -> Option<PathBuf> {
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

/// Extracts the path from a descriptor such as `3</path>`. Returns `None` if the file has been deleted.
fn descriptor_path(text: &str) -> Option<PathBuf> {
    let (_number, rest) = text.split_once('<')?;
    let path = rest.strip_suffix('>')?;
    if path.ends_with(" (deleted)") {
        return None;
    }
    Some(path.into())
}
