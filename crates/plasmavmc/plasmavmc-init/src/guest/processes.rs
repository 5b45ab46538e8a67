//! Starts processes as the image's user, and reaps every process of the guest.

use std::collections::BTreeMap;
use std::io::{self, PipeReader, PipeWriter};
use std::os::unix::fs::fchown;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::{Mutex, OnceLock};

use nix::errno::Errno;
use nix::libc;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Gid, Pid, Uid, setgid, setgroups, setsid, setuid};
use plasmavmc_init::InitConfig;
use plasmavmc_init::accounts::Account;
use plasmavmc_init::exchange::Exit;

use crate::{cannot, lock};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const MAX_OPEN_FILES: u64 = 1 << 20;
/// glibc reserves the kernel's first two real-time signals.
const FIRST_REAL_TIME_SIGNAL: i32 = 34;
const LAST_SIGNAL: i32 = 64;

pub(crate) struct Child {
    pub(crate) pid: u32,
    pub(crate) stdout: PipeReader,
    pub(crate) stderr: PipeReader,
}

pub(crate) struct Processes {
    pub(crate) account: Account,
    /// `NAME=VALUE` entries, of which a later one wins.
    env: Vec<String>,
    working_dir: String,
    main_pid: OnceLock<u32>,
    /// The started processes, with their exit status once they have one. The lock is held during a start, because
    /// the standard library itself reaps a child whose `exec` fails.
    children: Mutex<BTreeMap<u32, Option<Exit>>>,
}

/// Parses a signal's number, or its name with or without `SIG`.
pub(crate) fn parse_signal(text: &str) -> io::Result<i32> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let number = match name.strip_prefix("RTMIN+") {
        Some(offset) => offset
            .parse::<u8>()
            .ok()
            .map(|offset| FIRST_REAL_TIME_SIGNAL + i32::from(offset)),
        None => format!("SIG{name}")
            .parse::<Signal>()
            .ok()
            .map(|signal| signal as i32),
    };
    let number = number
        .or(name.parse().ok())
        .filter(|number| (1..=LAST_SIGNAL).contains(number));
    number.ok_or_else(|| io::Error::other(format!("`{text}` is not a signal")))
}

impl Processes {
    pub(crate) fn new(config: &InitConfig, account: Account) -> Self {
        let mut env = vec![
            format!("PATH={DEFAULT_PATH}"),
            format!("HOME={}", account.home),
            format!("HOSTNAME={}", config.hostname),
        ];
        env.extend_from_slice(&config.env);
        let _ = setrlimit(Resource::RLIMIT_NOFILE, MAX_OPEN_FILES, MAX_OPEN_FILES);
        Self {
            account,
            env,
            working_dir: config.working_dir.clone(),
            main_pid: OnceLock::new(),
            children: Mutex::default(),
        }
    }

    pub(crate) fn spawn_main(&self, words: &[String]) -> io::Result<Child> {
        let child = self.spawn(words, &[], Stdio::null())?;
        self.main_pid.get_or_init(|| child.pid);
        Ok(child)
    }

    /// Starts a process in a session of its own.
    pub(crate) fn spawn(&self, words: &[String], extra_env: &[String], stdin: Stdio) -> io::Result<Child> {
        let (program, arguments) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let (stdout, stdout_writer) = self.pipe()?;
        let (stderr, stderr_writer) = self.pipe()?;
        let mut command = Command::new(program);
        command.args(arguments).env_clear();
        command.envs(
            self.env
                .iter()
                .chain(extra_env)
                .filter_map(|entry| entry.split_once('=')),
        );
        command.stdin(stdin).stdout(stdout_writer).stderr(stderr_writer);
        if !self.working_dir.is_empty() {
            command.current_dir(&self.working_dir);
        }
        self.change_user_before_exec(&mut command);

        let mut children = lock(&self.children);
        let pid = command.spawn().map_err(cannot(format!("run `{program}`")))?.id();
        children.insert(pid, None);
        Ok(Child { pid, stdout, stderr })
    }

    /// The user must own the pipe, because many programs open `/dev/stdout` again.
    fn pipe(&self) -> io::Result<(PipeReader, PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        fchown(&writer, Some(self.account.uid), Some(self.account.gid))?;
        Ok((reader, writer))
    }

    #[expect(unsafe_code, reason = "a hook between fork and exec")]
    fn change_user_before_exec(&self, command: &mut Command) {
        let uid = Uid::from_raw(self.account.uid);
        let gid = Gid::from_raw(self.account.gid);
        // With the primary group among them, a set-group-ID program cannot be used to leave that group.
        let groups = [self.account.gid]
            .into_iter()
            .chain(self.account.groups.iter().copied());
        let groups: Vec<Gid> = groups.map(Gid::from_raw).collect();
        let hook = move || {
            SigSet::empty().thread_set_mask()?;
            setsid()?;
            setgroups(&groups)?;
            setgid(gid)?;
            Ok(setuid(uid)?)
        };
        // SAFETY: the hook only makes system calls. It takes no lock and does not allocate.
        unsafe { command.pre_exec(hook) };
    }

    /// Returns `None` for a process that was not started here, and else its exit status if it has one.
    pub(crate) fn status(&self, pid: u32) -> Option<Option<Exit>> {
        lock(&self.children).get(&pid).copied()
    }

    pub(crate) fn forget(&self, pid: u32) {
        lock(&self.children).remove(&pid);
    }

    #[expect(unsafe_code, reason = "nix has no real-time signals")]
    pub(crate) fn signal_main(&self, signal: i32) -> io::Result<()> {
        let pid = self.main_pid.get().ok_or(io::ErrorKind::NotFound)?;
        // SAFETY: the arguments are plain numbers.
        Errno::result(unsafe { libc::kill(pid.cast_signed(), signal) })?;
        Ok(())
    }

    pub(crate) fn kill_all(&self) {
        // Without the lock, a process that is just being started would survive.
        let _children = lock(&self.children);
        let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
    }

    #[expect(
        unsafe_code,
        reason = "nix fails on a child that a real-time signal has ended"
    )]
    pub(crate) fn reap_until_main_exits(&self) -> io::Result<Exit> {
        loop {
            let mut info = std::mem::MaybeUninit::<libc::siginfo_t>::zeroed();
            // SAFETY: the kernel writes one `siginfo_t`. With `WNOWAIT`, the child is left for `waitpid` below.
            let waited =
                unsafe { libc::waitid(libc::P_ALL, 0, info.as_mut_ptr(), libc::WEXITED | libc::WNOWAIT) };
            match Errno::result(waited) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(cannot("wait for the command")(error)),
            }
            let mut children = lock(&self.children);
            let mut status = 0;
            // SAFETY: the kernel writes one `int`.
            let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) }.cast_unsigned();
            let Some(entry) = children.get_mut(&pid) else {
                continue;
            };
            let exit = if libc::WIFSIGNALED(status) {
                Exit::Signal(libc::WTERMSIG(status) as u8)
            } else {
                Exit::Code(libc::WEXITSTATUS(status) as u8)
            };
            *entry = Some(exit);
            if self.main_pid.get() == Some(&pid) {
                return Ok(exit);
            }
        }
    }
}
