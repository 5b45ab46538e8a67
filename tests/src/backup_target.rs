//! Backup targets for tests.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use test_env::S3Server;

use crate::{Cmd, Platform};

fn create_command(platform: &Platform, name: &str) -> Result<Cmd> {
    let passphrase = platform.sandbox().path().join("passphrase");
    fs::write(&passphrase, "a passphrase for tests\n")?;
    Ok(platform
        .hearth(&format!("backup target create {name} --passphrase-file"))
        .arg(passphrase))
}

/// Creates a directory target and returns its path.
pub fn directory(platform: &Platform, name: &str) -> Result<PathBuf> {
    let path = platform.sandbox().path().join(name);
    fs::create_dir_all(&path)?;
    create_command(platform, name)?
        .arg("--directory")
        .arg(&path)
        .ok()?;
    Ok(path)
}

/// Creates a target on a new S3 server. If the S3 server is not installed, reports a skip, creates a
/// directory target instead, and returns `None`.
pub fn s3_or_directory(platform: &Platform, name: &str) -> Result<Option<S3Server>> {
    let sandbox = platform.sandbox().path();
    let Some(server) = S3Server::start(&sandbox.join("s3"))? else {
        directory(platform, name)?;
        return Ok(None);
    };
    let secret = sandbox.join("s3-secret");
    fs::write(&secret, format!("{}\n", S3Server::SECRET_KEY))?;
    let endpoint = server.endpoint();
    let key = S3Server::ACCESS_KEY;
    let options =
        format!("--s3-endpoint {endpoint} --s3-bucket backups --s3-access-key {key} --s3-secret-key-file");
    create_command(platform, name)?.words(&options).arg(secret).ok()?;
    Ok(Some(server))
}
