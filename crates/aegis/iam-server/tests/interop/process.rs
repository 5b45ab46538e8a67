//! A foreign program that runs for the length of a test.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Every wait ends by then, on a machine that does much else.
pub(super) const PATIENCE: Duration = Duration::from_secs(180);

/// The program's command, or `None` after reporting a skip. It gets no proxy and no settings from the environment.
pub(super) fn program(name: &str) -> Option<Command> {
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

pub(super) struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts the command in `dir`, which also gets its log.
    pub(super) fn spawn(command: &mut Command, dir: &Path) -> Self {
        let log = dir.join(
            Path::new(command.get_program())
                .with_extension("log")
                .file_name()
                .unwrap(),
        );
        let file = File::create(&log).unwrap();
        command
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file);
        Self {
            child: command.spawn().unwrap(),
            log,
        }
    }

    pub(super) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    pub(super) async fn wait_for(&mut self, what: &str, mut is_done: impl AsyncFnMut() -> bool) {
        let begun = Instant::now();
        while !is_done().await {
            assert_eq!(self.child.try_wait().unwrap(), None, "it exited before {what}");
            assert!(begun.elapsed() < PATIENCE, "still waiting for {what}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    pub(super) async fn wait_for_port(&mut self, port: u16) {
        let is_open = async || tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_ok();
        self.wait_for("its port", is_open).await;
    }

    pub(super) async fn succeeds(mut self) {
        let begun = Instant::now();
        while self.child.try_wait().unwrap().is_none() {
            assert!(begun.elapsed() < PATIENCE, "it does not exit");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!(
                "--- {}\n{}",
                self.log.display(),
                lines[lines.len().saturating_sub(30)..].join("\n")
            );
        }
        // SIGTERM first: Apache removes its semaphores, and the others stop their children.
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = Command::new("kill").arg(self.child.id().to_string()).status();
        }
        let begun = Instant::now();
        while matches!(self.child.try_wait(), Ok(None)) && begun.elapsed() < Duration::from_secs(5) {
            std::thread::sleep(Duration::from_millis(20));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
