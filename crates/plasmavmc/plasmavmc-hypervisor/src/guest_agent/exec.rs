//! Running commands in the guest.

use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::{COMMAND_TIMEOUT, GuestAgent, GuestAgentError, decode_base64, encode_base64};

/// The guest agent captures up to 16 MiB of each output stream and sends both at once, in Base64.
const MAX_STATUS_BYTES: usize = 44 << 20;
const STATUS_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Kills process `$1` and its descendants, since the guest agent has no command for that.
const KILL_SCRIPT: &str = r#"
kill_tree() {
    # Stop the process first, so that it cannot fork.
    kill -STOP "$1"
    for child in $(cat /proc/"$1"/task/*/children); do
        kill_tree "$child"
    done
    kill -KILL "$1"
}
# The pid may have been reused. The process is ours only if its parent is the guest agent, which is also
# the parent of this script. A guest without Linux's /proc cannot check that.
if [ -e /proc/self/status ] && ! grep -q "^PPid:.$PPID\$" "/proc/$1/status"; then
    exit 0
fi
kill_tree "$1"
"#;

/// A command to run in the guest.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExecSpec<'a> {
    /// The program, which is looked up in the guest agent's `PATH`.
    pub program: &'a str,
    pub args: &'a [String],
    /// The complete environment, as `NAME=VALUE` entries. If empty, the guest agent's environment is
    /// inherited.
    pub env: &'a [String],
    pub stdin: &'a [u8],
}

/// The result of a command that has exited.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecOutput {
    /// The exit code, unless a signal terminated the command.
    pub exit_code: Option<i64>,
    /// The signal, or on Windows the exception code.
    pub signal: Option<i64>,
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
    /// Whether the guest agent dropped the end of an output stream.
    pub truncated: bool,
}

impl GuestAgent {
    /// Starts a command and returns its process id.
    ///
    /// # Errors
    /// [`GuestAgentError::Rejected`] if the program cannot be started.
    pub async fn exec(&mut self, spec: ExecSpec<'_>) -> Result<u32, GuestAgentError> {
        #[derive(Deserialize)]
        struct Reply {
            pid: u32,
        }
        let mut arguments = json!({ "path": spec.program, "arg": spec.args, "capture-output": true });
        if !spec.env.is_empty() {
            arguments["env"] = spec.env.into();
        }
        if !spec.stdin.is_empty() {
            arguments["input-data"] = encode_base64(spec.stdin).into();
        }
        Ok(self.call::<Reply>("guest-exec", arguments).await?.pid)
    }

    /// Returns the result of a command once it has exited and closed its output, and `None` before that. The
    /// guest returns the result only once.
    ///
    /// # Errors
    /// [`GuestAgentError::Rejected`] if the guest agent does not know the process.
    pub async fn exec_status(&mut self, pid: u32) -> Result<Option<ExecOutput>, GuestAgentError> {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "kebab-case")]
        struct Reply {
            exited: bool,
            exitcode: Option<i64>,
            signal: Option<i64>,
            out_data: String,
            err_data: String,
            out_truncated: bool,
            err_truncated: bool,
        }
        let reply: Reply = self
            .call_with_limits(
                "guest-exec-status",
                json!({ "pid": pid }),
                STATUS_TIMEOUT,
                MAX_STATUS_BYTES,
            )
            .await?;
        if !reply.exited {
            return Ok(None);
        }
        Ok(Some(ExecOutput {
            exit_code: reply.exitcode,
            signal: reply.signal,
            stdout: decode_base64(&reply.out_data)?,
            stderr: decode_base64(&reply.err_data)?,
            truncated: reply.out_truncated || reply.err_truncated,
        }))
    }

    /// Kills a command that [`Self::exec`] started, together with its descendants.
    pub async fn kill(&mut self, pid: u32) -> Result<(), GuestAgentError> {
        if self.is_init().await? {
            return self
                .call::<IgnoredAny>("hearth-kill", json!({ "pid": pid }))
                .await
                .map(drop);
        }
        let pid = pid.to_string();
        let result = if self.is_windows().await? {
            self.run("taskkill", &["/F", "/T", "/PID", &pid]).await
        } else {
            // The argument after the script is the shell's `$0`.
            self.run("sh", &["-c", KILL_SCRIPT, "sh", &pid]).await
        };
        result.map(drop)
    }

    /// Runs a short command to completion.
    pub(super) async fn run(&mut self, program: &str, args: &[&str]) -> Result<ExecOutput, GuestAgentError> {
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let spec = ExecSpec {
            program,
            args: &args,
            ..ExecSpec::default()
        };
        let run_to_exit = async {
            let pid = self.exec(spec).await?;
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                if let Some(output) = self.exec_status(pid).await? {
                    return Ok(output);
                }
            }
        };
        let result = tokio::time::timeout(COMMAND_TIMEOUT, run_to_exit).await;
        result.unwrap_or(Err(GuestAgentError::Timeout))
    }

    /// Whether the guest runs Windows. A guest that refuses to name its OS counts as not Windows.
    pub(super) async fn is_windows(&mut self) -> Result<bool, GuestAgentError> {
        match self.os().await {
            Ok(os) => Ok(os.id == "mswindows"),
            Err(GuestAgentError::Rejected(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
