//! `hearth vm cp`: copies a file to or from a guest.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use futures::StreamExt;
use hearth_disk::durable;
use hearth_service::os::PermissionsExt;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::failure::invalid_argument;

/// Mode of a guest file that is created from standard input, and of a new downloaded file.
const PRIVATE_FILE_MODE: u32 = 0o600;

/// Splits `VM:PATH`. A local file with a colon in its name is written as `./NAME`.
fn parse_guest_path(argument: &str) -> Option<(Name, &str)> {
    let (vm, path) = argument.split_once(':')?;
    Some((Name::or_id(vm).ok()?, path))
}

/// Returns the last component of a Unix or Windows path. `-` stands for standard input, which has no name.
fn file_name(path: &str) -> Result<&str> {
    match path.rsplit(['/', '\\']).next() {
        None | Some("" | "." | ".." | "-") => Err(invalid_argument(
            format!("`{path}` has no file name"),
            "give the full path of the destination",
        )),
        Some(name) => Ok(name),
    }
}

pub(super) async fn run(
    client: &PlasmaClient,
    project: &Name,
    source: &str,
    destination: &str,
) -> Result<()> {
    match (parse_guest_path(source), parse_guest_path(destination)) {
        (None, Some((vm, path))) => upload(client, project, &vm, source, path).await,
        (Some((vm, path)), None) => download(client, project, &vm, path, destination).await,
        _ => Err(invalid_argument(
            "exactly one of the two paths must be in a VM",
            "write it as VM:/PATH, such as `hearth vm cp notes.txt web:/root/`",
        )),
    }
}

async fn upload(client: &PlasmaClient, project: &Name, vm: &Name, source: &str, path: &str) -> Result<()> {
    let (contents, mode): (Box<dyn AsyncRead + Send + Unpin>, _) = if source == "-" {
        (Box::new(tokio::io::stdin()), PRIVATE_FILE_MODE)
    } else {
        let file = File::open(source)
            .await
            .with_context(|| format!("cannot read `{source}`"))?;
        let metadata = file.metadata().await?;
        if metadata.is_dir() {
            return Err(invalid_argument(
                format!("`{source}` is a directory"),
                "pack it with tar and copy the archive",
            ));
        }
        (Box::new(file), metadata.permissions().mode() & 0o777)
    };
    let is_directory = path.ends_with(['/', '\\']);
    let path = if is_directory {
        format!("{path}{}", file_name(source)?)
    } else {
        path.to_owned()
    };

    // The server rejects a request before it reads the body, and a client that is still sending then sees
    // only a broken connection. So write an empty file first: with no body to send, the real error arrives.
    client
        .write_guest_file(project, vm, &path, mode, Box::new(tokio::io::empty()))
        .await?;
    let result = client.write_guest_file(project, vm, &path, mode, contents).await;
    result.with_context(|| format!("`{vm}:{path}` is incomplete"))
}

/// Removes a temporary file on drop, including when the command is interrupted.
struct TempFileGuard {
    path: PathBuf,
}

impl Drop for TempFileGuard {
    fn drop(&mut self) {
        // Removal fails harmlessly if the file has already been renamed into place.
        let _ = std::fs::remove_file(&self.path);
    }
}

async fn download(
    client: &PlasmaClient,
    project: &Name,
    vm: &Name,
    guest_path: &str,
    destination: &str,
) -> Result<()> {
    let mut chunks = client.read_guest_file(project, vm, guest_path).await?;
    let mut copy_to = async |writer: &mut (dyn AsyncWrite + Unpin)| {
        while let Some(chunk) = chunks.next().await {
            let chunk =
                chunk.with_context(|| format!("the transfer of `{vm}:{guest_path}` was interrupted"))?;
            writer.write_all(&chunk).await?;
        }
        anyhow::Ok(writer.flush().await?)
    };
    if destination == "-" {
        return copy_to(&mut tokio::io::stdout()).await;
    }

    let mut target = PathBuf::from(destination);
    if destination.ends_with('/') || target.is_dir() {
        target.push(file_name(guest_path)?);
    }
    // Resolve symbolic links, so that the rename below replaces the file and not a link to it. This fails if
    // the target does not exist yet.
    let target = target.canonicalize().unwrap_or(target);
    let cannot_write = || format!("cannot write `{}`", target.display());
    let existing = std::fs::metadata(&target).ok();
    if existing.as_ref().is_some_and(|file| !file.is_file()) {
        // A device or a pipe must not be replaced.
        return copy_to(&mut File::create(&target).await.with_context(cannot_write)?).await;
    }

    // Download to a temporary file and rename it, so that an existing file is replaced only by a complete
    // copy.
    let directory = target.parent().unwrap_or(Path::new("."));
    let temporary = TempFileGuard {
        path: directory.join(format!(".hearth-cp-{:016x}", rand::random::<u64>())),
    };
    let mut options = File::options();
    #[cfg(unix)]
    options.mode(PRIVATE_FILE_MODE);
    let open_result = options.write(true).create_new(true).open(&temporary.path).await;
    let mut file = open_result.with_context(cannot_write)?;
    copy_to(&mut file).await?;
    if let Some(existing) = existing {
        file.set_permissions(existing.permissions()).await?;
    }
    durable::commit(&file.into_std().await, &temporary.path, &target).with_context(cannot_write)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_split() {
        let split = |argument| parse_guest_path(argument).map(|(vm, path)| format!("{vm} {path}"));
        assert_eq!(split("web:/a:b").as_deref(), Some("web /a:b"));
        assert_eq!(split(r"win:C:\a.txt").as_deref(), Some(r"win C:\a.txt"));
        assert_eq!(
            [split("./web:/a"), split("notes.txt"), split("-")],
            [None, None, None]
        );
        assert_eq!(file_name(r"C:\Temp\a.txt").unwrap(), "a.txt");
        assert!(file_name("/etc/..").is_err());
        assert!(file_name("/etc/").is_err());
    }
}
