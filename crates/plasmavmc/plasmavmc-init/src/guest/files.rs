//! The guest agent's commands for files.

use std::fs::{File, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use plasmavmc_init::accounts::Account;
use serde_json::{Value, json};

use crate::agent::Arguments;
use crate::cannot;

/// The host uses one file at a time, so opening a file closes the previous one.
#[derive(Default)]
pub(crate) struct Files {
    handle: u64,
    open: Option<File>,
}

impl Files {
    pub(crate) fn execute(
        &mut self,
        command: &str,
        arguments: &Arguments,
        owner: &Account,
    ) -> io::Result<Value> {
        let path = &arguments.path;
        match command {
            "hearth-file-create" => {
                create_unless_present(arguments, owner).map_err(cannot(format!("create `{path}`")))?
            }
            "guest-file-open" => {
                let mode = arguments.mode.as_str();
                let mut options = File::options();
                options
                    .read(mode != "wb")
                    .write(mode != "rb")
                    .truncate(mode == "wb");
                // A named pipe must not block the agent.
                options.custom_flags(nix::libc::O_NONBLOCK);
                self.open = Some(options.open(path).map_err(cannot(format!("open `{path}`")))?);
                self.handle += 1;
                return Ok(json!(self.handle));
            }
            "guest-file-seek" => {
                self.file(arguments)?.seek(SeekFrom::Start(arguments.offset))?;
            }
            "guest-file-read" => {
                let mut bytes = Vec::new();
                self.file(arguments)?
                    .take(arguments.count)
                    .read_to_end(&mut bytes)?;
                return Ok(json!({ "buf-b64": BASE64.encode(bytes) }));
            }
            "guest-file-write" => {
                let bytes = BASE64.decode(&arguments.buf_b64).map_err(io::Error::other)?;
                self.file(arguments)?.write_all(&bytes)?;
                return Ok(json!({ "count": bytes.len() }));
            }
            "guest-file-close" => self.open = None,
            _ => {
                return Err(io::Error::other(format!(
                    "a container does not support `{command}`"
                )));
            }
        }
        Ok(json!({}))
    }

    fn file(&self, arguments: &Arguments) -> io::Result<&File> {
        let file = self.open.as_ref().filter(|_| arguments.handle == self.handle);
        file.ok_or_else(|| io::Error::other("the file is not open"))
    }
}

/// A new file belongs to the command's user, who could otherwise not read it.
fn create_unless_present(arguments: &Arguments, owner: &Account) -> io::Result<()> {
    let mode = u32::from_str_radix(&arguments.mode, 8).map_err(io::Error::other)?;
    match File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&arguments.path)
    {
        Ok(file) => {
            fchown(&file, Some(owner.uid), Some(owner.gid))?;
            file.set_permissions(Permissions::from_mode(mode))
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}
