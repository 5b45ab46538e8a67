//! Reading and writing files in the guest.
//!
//! Each chunk opens and closes the file, so an abandoned transfer leaks no handle, and any chunk can be
//! repeated.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::{COMMAND_TIMEOUT, GuestAgent, GuestAgentError, decode_base64, encode_base64, truncate};

/// Creates file `$1` with mode `$2` unless it exists. The guest agent itself would create it world-writable.
const CREATE_SCRIPT: &str = r#"[ -e "$1" ] || { umask 077 && : >"$1" && chmod -- "$2" "$1"; }"#;
/// The allowance for the JSON around a chunk's data.
const ENVELOPE_BYTES: usize = 1024;

impl GuestAgent {
    /// Reads `length` bytes at `offset`, or fewer at the end of the file.
    ///
    /// # Errors
    /// [`GuestAgentError::Rejected`] if the file cannot be read.
    pub async fn read_file(
        &mut self,
        path: &str,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u8>, GuestAgentError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "kebab-case")]
        struct Reply {
            buf_b64: String,
        }
        let handle = self.open(path, "rb", offset).await?;
        let base64_bytes = length.div_ceil(3) * 4;
        let max_bytes = base64_bytes + ENVELOPE_BYTES;
        let arguments = json!({ "handle": handle, "count": length });
        let read = self
            .call_with_limits::<Reply>("guest-file-read", arguments, COMMAND_TIMEOUT, max_bytes)
            .await;
        let reply = self.close(handle, read).await?;
        let data = decode_base64(&reply.buf_b64)?;
        if data.len() > length {
            let reason = "it has more data than was requested";
            return Err(GuestAgentError::InvalidReply(reason.to_owned()));
        }
        Ok(data)
    }

    /// Writes at `offset`. At offset 0 the file is truncated first, or created with `mode`.
    ///
    /// # Errors
    /// [`GuestAgentError::Rejected`] if the file cannot be written.
    pub async fn write_file(
        &mut self,
        path: &str,
        offset: u64,
        data: &[u8],
        mode: u32,
    ) -> Result<(), GuestAgentError> {
        #[derive(Deserialize)]
        struct Reply {
            count: usize,
        }
        let is_first_chunk = offset == 0;
        if is_first_chunk {
            self.create_unless_present(path, &format!("{mode:o}")).await?;
        }
        let fopen_mode = if is_first_chunk { "wb" } else { "r+b" };
        let handle = self.open(path, fopen_mode, offset).await?;
        let written = if data.is_empty() {
            Ok(0)
        } else {
            let arguments = json!({ "handle": handle, "buf-b64": encode_base64(data) });
            let reply = self.call::<Reply>("guest-file-write", arguments).await;
            reply.map(|reply| reply.count)
        };
        let written_bytes = self.close(handle, written).await?;
        if written_bytes != data.len() {
            let reason = "the file was written only in part; the guest's disk may be full";
            return Err(GuestAgentError::Rejected(reason.to_owned()));
        }
        Ok(())
    }

    async fn create_unless_present(&mut self, path: &str, mode: &str) -> Result<(), GuestAgentError> {
        if self.is_init().await? {
            let arguments = json!({ "path": path, "mode": mode });
            self.call::<IgnoredAny>("hearth-file-create", arguments).await?;
        } else if !self.is_windows().await? {
            let created = self.run("sh", &["-c", CREATE_SCRIPT, "sh", path, mode]).await?;
            if created.exit_code != Some(0) {
                let reason = String::from_utf8_lossy(&created.stderr);
                return Err(GuestAgentError::Rejected(truncate(reason.trim())));
            }
        }
        Ok(())
    }

    /// Opens a file, seeks to `offset`, and returns the guest agent's handle.
    async fn open(&mut self, path: &str, fopen_mode: &str, offset: u64) -> Result<i64, GuestAgentError> {
        let handle = self
            .call("guest-file-open", json!({ "path": path, "mode": fopen_mode }))
            .await?;
        if offset > 0 {
            let arguments = json!({ "handle": handle, "offset": offset, "whence": "set" });
            if let Err(error) = self.call::<IgnoredAny>("guest-file-seek", arguments).await {
                return self.close(handle, Err(error)).await;
            }
        }
        Ok(handle)
    }

    /// Closes a file and returns the `result` of the preceding operation. Closing flushes the file, so a
    /// failure to close is an error too.
    async fn close<T>(
        &mut self,
        handle: i64,
        result: Result<T, GuestAgentError>,
    ) -> Result<T, GuestAgentError> {
        if matches!(result, Err(GuestAgentError::Timeout)) {
            // The guest agent is not responding, so closing would only wait for another timeout.
            return result;
        }
        let closed = self
            .call::<IgnoredAny>("guest-file-close", json!({ "handle": handle }))
            .await;
        // An error of the operation takes precedence over a failure to close.
        let value = result?;
        closed?;
        Ok(value)
    }
}
