//! `hearth backup target`: manages the directories and S3 buckets that store backups.

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::backups::{
    BackupS3Bucket, BackupS3Credentials, BackupTarget, BackupTargetCreate, BackupTargetUpdate,
};
use plasmavmc_core::{Explanation, decode_text};

use super::progress::{print_warnings, sleep_or_time_out};
use crate::cli::backup::{S3Credentials, Target as Command, TargetCreate, TargetLocation};
use crate::cli::wait::Wait;
use crate::commands::env::Env;
use crate::commands::input::secret_file;
use crate::commands::input::text_file::{invalid_file_error, read_small_file};
use crate::failure::fail;
use crate::output::time::date_and_age;
use crate::output::{Row, bytes, note};

const PASSPHRASE_FILE: &str = "passphrase file";

impl Row for BackupTarget {
    const HEADER: &'static [&'static str] = &["name", "kind", "location", "projects"];

    fn cells(&self) -> Vec<String> {
        let location = self.location.clone().unwrap_or_else(|| "-".to_owned());
        vec![
            self.name.clone(),
            self.kind.clone(),
            location,
            format_projects(self),
        ]
    }
}

fn format_projects(target: &BackupTarget) -> String {
    if target.all_projects {
        "(all)".to_owned()
    } else if target.projects.is_empty() {
        "(none)".to_owned()
    } else {
        target.projects.join(", ")
    }
}

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, command: Command) -> Result<()> {
    match command {
        Command::Create(args) => {
            let target = client.create_backup_target(&create_request(*args)?).await?;
            print_warnings(&target.warnings);
            show(env, &target)?;
            note("keep a copy of the passphrase outside this cluster: the backups cannot be read without it");
            Ok(())
        }
        Command::List => env.out.list(&list_visible_targets(client, project).await?),
        Command::Show { name } => {
            let targets = list_visible_targets(client, project).await?;
            let target = targets
                .iter()
                .find(|target| target.name == name.as_str())
                .ok_or_else(|| {
                    let message = format!("backup target `{name}` not found");
                    fail(
                        ErrorKind::NotFound,
                        message,
                        "list targets with `hearth backup target list`",
                    )
                })?;
            show(env, target)
        }
        Command::Update(args) => {
            let mut update = BackupTargetUpdate::default();
            update.upload_limit = args.bandwidth.upload_limit;
            update.download_limit = args.bandwidth.download_limit;
            update.directory = args.directory;
            if args.all_projects {
                update.all_projects = Some(true);
            }
            if !args.allow_project.is_empty() {
                update.projects = Some(args.allow_project);
            }
            update.s3_credentials = read_s3_credentials(args.credentials)?;
            if let Some(file) = args.passphrase_file {
                update.passphrase = Some(secret_file::load(PASSPHRASE_FILE, &file)?);
            }
            let env = &env
                .comparing(async |env| show(env, &client.get_backup_target(&args.name).await?))
                .await;
            show(env, &client.update_backup_target(&args.name, &update).await?)
        }
        Command::Check { name } => {
            let check = client.check_backup_target(&name).await?;
            let rows = [
                ("state", "readable and writable".to_owned()),
                ("backups", check.backups.to_string()),
                ("unchecked servers", check.unchecked_servers.join(", ")),
            ];
            env.out.show(&check, &rows)
        }
        Command::Gc { name, wait } => show(env, &collect_garbage(client, &name, &wait).await?),
        Command::Delete { name } => {
            client.delete_backup_target(&name).await?;
            note(format!(
                "removed the backup target `{name}`; its backups were not deleted"
            ));
            Ok(())
        }
    }
}

/// Lists all targets if the caller may see them, and otherwise those of the project.
async fn list_visible_targets(client: &PlasmaClient, project: &Name) -> Result<Vec<BackupTarget>> {
    let list = match client.list_backup_targets().await {
        Err(error) if error.kind() == Some(ErrorKind::PermissionDenied) => {
            client.list_project_backup_targets(project).await
        }
        list => list,
    };
    Ok(list?.items)
}

fn create_request(args: TargetCreate) -> Result<BackupTargetCreate> {
    let mut request = request_for_location(&args.location)?;
    request.upload_limit = args.bandwidth.upload_limit;
    request.download_limit = args.bandwidth.download_limit;
    request.name = args.name;
    request.projects = args.allow_project;
    Ok(request)
}

/// Builds a request that has only the target's location and its secrets, which are read from their files.
pub(crate) fn request_for_location(args: &TargetLocation) -> Result<BackupTargetCreate> {
    let mut request = BackupTargetCreate::default();
    request.directory.clone_from(&args.directory);
    let ca_certificate = args.s3_ca_file.as_deref().map(read_ca_certificate).transpose()?;
    request.s3 = args.s3_endpoint.clone().map(|endpoint| {
        let mut s3 = BackupS3Bucket::default();
        s3.endpoint = endpoint;
        s3.bucket = args.s3_bucket.clone().unwrap_or_default();
        s3.prefix = args.s3_prefix.clone().unwrap_or_default();
        s3.region = args.s3_region.clone().unwrap_or_default();
        s3.ca_certificate = ca_certificate;
        s3
    });
    request.s3_credentials = read_s3_credentials(args.credentials.clone())?;
    request.passphrase = secret_file::load(PASSPHRASE_FILE, &args.passphrase_file)?;
    Ok(request)
}

fn read_ca_certificate(file: &Path) -> Result<String> {
    const FILE_KIND: &str = "CA certificate file";
    let text = decode_text(&read_small_file(FILE_KIND, file)?)
        .map_err(|error| invalid_file_error(FILE_KIND, file, error))?;
    if text.contains("PRIVATE KEY-----") {
        return Err(invalid_file_error(
            FILE_KIND,
            file,
            Explanation::new("it contains a private key").hint("give only the certificate"),
        ));
    }
    Ok(text)
}

fn read_s3_credentials(args: S3Credentials) -> Result<Option<BackupS3Credentials>> {
    let Some((access_key, file)) = args.s3_access_key.zip(args.s3_secret_key_file) else {
        return Ok(None);
    };
    let mut credentials = BackupS3Credentials::default();
    credentials.access_key = access_key;
    credentials.secret_key = secret_file::load("S3 secret key file", &file)?;
    Ok(Some(credentials))
}

async fn collect_garbage(client: &PlasmaClient, name: &Name, wait: &Wait) -> Result<BackupTarget> {
    let start = Instant::now();
    let mut target = client.collect_backup_garbage(name).await?;
    if !wait.wait {
        return Ok(target);
    }
    while target.gc_pending {
        sleep_or_time_out(start, wait.timeout, &format!("hearth backup target show {name}")).await?;
        target = client.get_backup_target(name).await?;
    }
    if let Some(error) = target.last_gc.as_ref().and_then(|gc| gc.error.as_ref()) {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("garbage collection failed: {error}"),
            format!("check the target with `hearth backup target check {name}`"),
        ));
    }
    Ok(target)
}

fn show(env: &Env, target: &BackupTarget) -> Result<()> {
    let last_gc = target.last_gc.as_ref().map(|gc| match &gc.error {
        Some(error) => format!("failed at {}: {error}", gc.ended_at),
        None => format!("freed {} at {}", bytes(gc.freed_bytes), gc.ended_at),
    });
    let rate = |limit: Option<u64>| {
        limit
            .map(|limit| format!("{}/s", bytes(limit)))
            .unwrap_or_default()
    };
    let rows = [
        ("name", target.name.clone()),
        ("kind", target.kind.clone()),
        ("location", target.location.clone().unwrap_or_default()),
        ("projects", format_projects(target)),
        ("upload limit", rate(target.upload_limit)),
        ("download limit", rate(target.download_limit)),
        ("gc", if target.gc_pending { "pending" } else { "" }.to_owned()),
        ("last gc", last_gc.unwrap_or_default()),
        ("created", date_and_age(&target.created_at)),
    ];
    env.out.show(target, &rows)
}
