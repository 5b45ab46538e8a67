//! Runs a third-party program for the duration of a test.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use test_env::wait;

/// Upper bound for every wait. It is generous because the host may be under load.
pub(crate) const PROCESS_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns a command for the installed program `name`, or `None` after reporting a skip. The environment is
/// cleared except for `PATH`, so the program inherits no proxy or other settings.
pub(crate) fn find_program(name: &str) -> Option<Command> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    let Some(file) = directories
        .map(|directory| directory.join(name))
        .find(|file| file.is_file())
    else {
        test_env::skip(format_args!("{name} is not installed"));
        return None;
    };
    let mut command = Command::new(file);
    command.env_clear().env("PATH", path);
    Some(command)
}

/// How long a program has to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A child process that is terminated on drop. The end of its log is printed if the test panics.
pub(super) struct Process(testkit::process::Process);

impl Process {
    /// Starts the command in `dir` and writes its log there.
    pub(super) fn spawn(command: &mut Command, dir: &Path) -> Self {
        let name = Path::new(command.get_program()).file_name().unwrap();
        let name = name.to_string_lossy().into_owned();
        let log = dir.join(format!("{name}.log"));
        File::create(&log).unwrap();
        command.current_dir(dir);
        Self(testkit::process::Process::spawn(&name, command, &log).unwrap())
    }

    pub(super) fn log(&self) -> String {
        self.0.log()
    }

    /// Polls `is_done` until it returns true. Panics immediately if the program exits first.
    pub(super) async fn wait_for(&mut self, description: &str, mut is_done: impl AsyncFnMut() -> bool) {
        wait::until_async(description, PROCESS_TIMEOUT, async || {
            let is_done = is_done().await;
            assert!(
                is_done || self.0.exit_status().unwrap().is_none(),
                "the program exited during the wait for {description}"
            );
            is_done
        })
        .await;
    }

    pub(super) async fn wait_for_port(&mut self, port: u16) {
        let is_open = async || tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_ok();
        self.wait_for("the program's port to open", is_open).await;
    }

    pub(super) async fn assert_succeeds(mut self) {
        let status = wait::until_async("the program to exit", PROCESS_TIMEOUT, async || {
            self.0.exit_status().unwrap()
        })
        .await;
        assert!(status.success());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.0.name(), self.0.log_tail());
        }

        // Send SIGTERM first, so that Apache removes its semaphores and the other programs stop their
        // children.
        let _ = self.0.terminate(STOP_TIMEOUT);
    }
}
