//! Runs `qemu-img` or `sqfstar` on an untrusted file with as little privilege as the host allows.
//!
//! - The child always has limits on memory, file size, open files and time. It has an empty environment,
//!   cannot gain privileges, and is killed when the server exits.
//! - If the server may change its user, the child runs as `nobody`.
//! - If the kernel has Landlock, the child can open only its input, its output and the system's programs and
//!   libraries. From Linux 6.7 it also cannot use TCP.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use landlock::{
    ABI, Access, AccessFs, AccessNet, PathBeneath, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
    Scope, path_beneath_rules,
};
use nix::sys::signal::Signal;

use crate::ImportError;
use crate::bytes::printable;
use crate::detect::DiskFormat;
use crate::job::Job;

/// The child gets its two files as standard input and output, and needs no access to their directory.
pub(crate) const INPUT: &str = "/proc/self/fd/0";
pub(crate) const OUTPUT: &str = "/proc/self/fd/1";

const NOBODY: u32 = 65534;
const MAX_ADDRESS_SPACE_BYTES: u64 = 2 << 30;
const MAX_OPEN_FILES: u32 = 64;
const MAX_STDERR_BYTES: u64 = 4096;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const SYSTEM_PATHS: [&str; 6] = ["/usr", "/lib", "/lib64", "/bin", "/nix/store", "/etc/ld.so.cache"];

/// Runs `qemu-img` with `image` at [`INPUT`]. Returns a new file with what it printed or wrote to [`OUTPUT`].
pub(crate) fn qemu_img(
    job: &Job<'_>,
    image: &Path,
    format: DiskFormat,
    arguments: &[&str],
) -> Result<PathBuf, ImportError> {
    let (path, failure) = convert(job, "qemu-img", image, arguments, &[])?;
    let Some((status, stderr)) = failure else {
        return Ok(path);
    };
    // Only a message from `qemu-img` itself can mean a damaged image. A failure of `setpriv`, `prlimit` or
    // the dynamic linker has no such message, and a path that the sandbox blocks is not the image's fault
    // either.
    let message = stderr.lines().find_map(|line| line.strip_prefix("qemu-img: "));
    let is_environment_error = |message: &str| {
        message.ends_with("Permission denied") || message.ends_with("No such file or directory")
    };
    let Some(message) = message.filter(|message| !is_environment_error(message)) else {
        return Err(io::Error::other(format!("qemu-img ended with {status}: {stderr}")).into());
    };
    // Drop a prefix such as `Could not open '/proc/self/fd/0': `, which means nothing to the uploader.
    let reason = message.rsplit_once("': ").map_or(message, |(_, reason)| reason);
    Err(ImportError::damaged(
        format.name(),
        format!("qemu-img says: {reason}"),
    ))
}

/// Converts a tar archive to a new SquashFS file. `options` precede the output's name. `now_s` stands in for the
/// current time, so that the result is reproducible; later times of files are lowered to it.
pub(crate) fn sqfstar(
    job: &Job<'_>,
    archive: &Path,
    options: &[&str],
    now_s: u32,
) -> Result<PathBuf, ImportError> {
    let environment = [("SOURCE_DATE_EPOCH", now_s.to_string())];
    let (path, failure) = convert(
        job,
        "sqfstar",
        archive,
        &[options, &[OUTPUT]].concat(),
        &environment,
    )?;
    match failure {
        None => Ok(path),
        Some((status, stderr)) => Err(ImportError::unusable(
            format!(
                "cannot pack the image's files: sqfstar ended with {status}: {}",
                printable(&stderr)
            ),
            "check that the server has squashfs-tools 4.5 or later, with LZ4",
        )),
    }
}

/// Runs `program` on `input`. Returns its output file and, unless it has succeeded or met a limit on space, its
/// exit status and stderr.
fn convert(
    job: &Job<'_>,
    program: &'static str,
    input: &Path,
    arguments: &[&str],
    environment: &[(&str, String)],
) -> Result<(PathBuf, Option<(ExitStatus, String)>), ImportError> {
    let (path, output) = job.scratch_file()?;
    let (status, stderr) = run(job, program, arguments, environment, &File::open(input)?, &output)?;
    if status.success() {
        return Ok((path, None));
    }
    if status.signal() == Some(Signal::SIGXFSZ as i32) || stderr.contains("File too large") {
        let max = job.options.limits.max_file_bytes;
        return Err(ImportError::FileTooLarge { max });
    }
    if stderr.contains("No space left on device") || stderr.contains("Disk quota exceeded") {
        return Err(io::Error::from(io::ErrorKind::StorageFull).into());
    }
    Ok((path, Some((status, stderr))))
}

/// The file name is kept even if it is a link, because `mksquashfs` acts as `sqfstar` under that name.
fn find_program(program: &'static str) -> Result<PathBuf, ImportError> {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    let executable = std::env::split_paths(&path)
        .filter_map(|directory| Some(fs::canonicalize(directory).ok()?.join(program)))
        .find(|file| file.is_file());
    executable.ok_or(ImportError::MissingProgram { program })
}

/// Runs `program` in the sandbox, and returns its exit status and stderr.
fn run(
    job: &Job<'_>,
    program: &'static str,
    arguments: &[&str],
    environment: &[(&str, String)],
    input: &File,
    output: &File,
) -> Result<(ExitStatus, String), ImportError> {
    let programs = &[
        find_program("setpriv")?,
        find_program("prlimit")?,
        find_program(program)?,
    ];
    let [setpriv, prlimit, program] = programs;
    let limits = job.options.limits;
    // `setpriv` starts `prlimit`, which starts the program. Each of the two applies its restrictions first.
    let build_command = || -> io::Result<Command> {
        let mut command = Command::new(setpriv);
        command
            .args(["--no-new-privs", "--pdeathsig", "KILL", "--"])
            .arg(prlimit)
            .arg(format!("--as={MAX_ADDRESS_SPACE_BYTES}"))
            .arg(format!("--fsize={}", limits.max_file_bytes))
            .arg(format!("--nofile={MAX_OPEN_FILES}"))
            .args(["--core=0", "--"])
            .arg(program)
            .args(arguments)
            .env_clear()
            .envs(environment.iter().cloned())
            // Otherwise each I/O thread reserves 64 MiB of the address space.
            .env("MALLOC_ARENA_MAX", "1")
            .current_dir("/")
            .stdin(input.try_clone()?)
            .stdout(output.try_clone()?)
            .stderr(Stdio::piped());
        Ok(command)
    };

    // The child reopens its files through `/proc`, possibly as `nobody`, so their modes must allow that. The
    // work directory keeps other users out.
    input.set_permissions(Permissions::from_mode(0o644))?;
    output.set_permissions(Permissions::from_mode(0o666))?;

    // A launcher thread starts the child, hands it to this thread, and collects its stderr. This thread waits
    // for the child, and kills it if the import must stop.
    let (child_sender, child_receiver) = std::sync::mpsc::sync_channel(1);
    let (wait_result, join_result) = thread::scope(|scope| {
        // Landlock restricts a thread and its children irreversibly, so the child is spawned from a dedicated
        // thread. That thread must outlive the child, because the parent-death signal is sent when the thread
        // exits.
        let launcher = scope.spawn(move || -> io::Result<String> {
            restrict_thread(programs, input, output).map_err(io::Error::other)?;
            let spawned_as_nobody = build_command()?.uid(NOBODY).gid(NOBODY).spawn();
            let mut child = match spawned_as_nobody {
                Ok(child) => child,
                // A server that may not change its user runs the child as itself.
                Err(_) => build_command()?.spawn()?,
            };
            let pipe = child.stderr.take();
            let _ = child_sender.send(child);
            drain_stderr(pipe)
        });
        // No child arrives if the launcher failed. Joining the launcher then gives the error.
        let wait_result = match child_receiver.recv() {
            Ok(child) => Some(wait(job, child)),
            Err(_) => None,
        };
        (wait_result, launcher.join())
    });

    input.set_permissions(Permissions::from_mode(0o600))?;
    output.set_permissions(Permissions::from_mode(0o600))?;

    // Report a panic or an error of the launcher before an error from waiting.
    let launcher_failed = || io::Error::other("the thread that starts qemu-img failed");
    let launcher_result = join_result.map_err(|_| launcher_failed())?;
    let stderr = launcher_result?;
    let Some(wait_result) = wait_result else {
        return Err(launcher_failed().into());
    };
    Ok((wait_result?, stderr))
}

/// Returns the start of the child's stderr. The rest is discarded, so that a full pipe cannot block the child.
fn drain_stderr(pipe: Option<std::process::ChildStderr>) -> io::Result<String> {
    let mut stderr = Vec::new();
    if let Some(mut pipe) = pipe {
        (&mut pipe).take(MAX_STDERR_BYTES).read_to_end(&mut stderr)?;
        io::copy(&mut pipe, &mut io::sink())?;
    }
    Ok(String::from_utf8_lossy(&stderr).into_owned())
}

/// Returns the child's exit status, or `None` while it runs. Fails if the import must stop.
fn poll_child(job: &Job<'_>, child: &mut Child) -> Result<Option<ExitStatus>, ImportError> {
    job.check_running()?;
    child.try_wait().map_err(ImportError::from)
}

/// Waits for the child, and kills it when the import is cancelled or out of time.
fn wait(job: &Job<'_>, mut child: Child) -> Result<ExitStatus, ImportError> {
    loop {
        match poll_child(job, &mut child) {
            Ok(Some(status)) => return Ok(status),
            Ok(None) => thread::sleep(POLL_INTERVAL),
            Err(error) => {
                child.kill()?;
                child.wait()?;
                return Err(error);
            }
        }
    }
}

/// Applies the Landlock rules to the calling thread, as far as the kernel supports them. On a kernel without
/// Landlock this does nothing.
fn restrict_thread(programs: &[PathBuf], input: &File, output: &File) -> Result<(), RulesetError> {
    let abi = ABI::V6;
    let system = SYSTEM_PATHS
        .iter()
        .map(Path::new)
        .chain(programs.iter().map(PathBuf::as_path));
    Ruleset::default()
        .handle_access(AccessFs::from_all(abi))?
        .handle_access(AccessNet::from_all(abi))?
        .scope(Scope::from_all(abi))?
        .create()?
        .add_rules(path_beneath_rules(system, AccessFs::from_read(abi)))?
        .add_rule(PathBeneath::new(input, AccessFs::ReadFile))?
        .add_rule(PathBeneath::new(
            output,
            AccessFs::ReadFile | AccessFs::WriteFile | AccessFs::Truncate,
        ))?
        .restrict_self()
        .map(drop)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use super::*;
    use crate::{Limits, Options};

    /// Runs a shell script in the sandbox, and returns its output. `$1` is the path of a file that lies
    /// beside the script's input, and that the script is not meant to read.
    fn run_script(text: &str, timeout: Duration) -> Result<String, ImportError> {
        let directory = tempfile::tempdir().unwrap();
        let secret = directory.path().join("secret");
        fs::write(&secret, "secret").unwrap();
        // Make the file world-readable, so that only Landlock blocks access.
        fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
        fs::set_permissions(&secret, Permissions::from_mode(0o644)).unwrap();
        let options = Options {
            declared: None,
            limits: Limits {
                max_file_bytes: 1 << 20,
                max_disk_bytes: 1 << 20,
                timeout,
            },
            work_dir: directory.path(),
            cancelled: &AtomicBool::new(false),
        };
        let job = Job::new(&options);
        let (_, input) = job.scratch_file().unwrap();
        let (path, output) = job.scratch_file().unwrap();
        run(
            &job,
            "bash",
            &["-c", text, "bash", secret.to_str().unwrap()],
            &[],
            &input,
            &output,
        )?;
        Ok(fs::read_to_string(path).unwrap())
    }

    #[test]
    fn the_child_has_limits_and_is_not_root() {
        // Prints the limits on memory (KiB), file size (KiB), open files and core dumps, then `none` if the
        // environment has no `HOME`, and 1 if the user is not root.
        let text = "echo $(ulimit -v) $(ulimit -f) $(ulimit -n) $(ulimit -c) ${HOME-none} $((UID != 0))";
        assert_eq!(
            run_script(text, Duration::MAX).unwrap(),
            "2097152 1024 64 0 none 1\n"
        );
    }

    #[test]
    fn the_child_cannot_read_other_files() {
        let probe = Ruleset::default();
        let probe = landlock::Compatible::set_compatibility(probe, landlock::CompatLevel::HardRequirement);
        if probe.handle_access(AccessFs::ReadFile).is_err() {
            return test_env::unsupported("the kernel has no Landlock");
        }
        let text = "if read -r -n 6 line < $1; then echo $line; else echo denied; fi";
        assert_eq!(run_script(text, Duration::MAX).unwrap(), "denied\n");
    }

    #[test]
    fn a_child_that_runs_too_long_is_killed() {
        let error = run_script("while :; do :; done", Duration::from_millis(50)).unwrap_err();
        assert!(matches!(error, ImportError::TimedOut { .. }), "{error}");
    }
}
