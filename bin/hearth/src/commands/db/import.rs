//! `hearth db import`: copies the keys of another cluster into a database.

use anyhow::Result;
use flaredb_client::backup::KeyspaceHandle;
use flaredb_client::import::{ApiVersion, Import, ImportError, OnConflict, Source, SourceTls, Summary};
use flaredb_client::wire::own::CreateRequest;
use flaredb_client::{Error, Mode};
use hearth_types::ErrorKind;
use serde::Serialize;

use super::databases::flaredb_failure;
use super::keys::{check_writable, decode_argument};
use super::operator::connect_as_operator;
use crate::cli::db::{DbImport, SourceApi};
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::{Progress, note};

/// The progress line is updated each time this many more keys have been processed.
const PROGRESS_INTERVAL_KEYS: u64 = 50_000;

#[derive(Serialize)]
struct ImportReport<'a> {
    database: &'a str,
    written: u64,
    unchanged: u64,
    deleted: u64,
    bytes: u64,
    /// The source's timestamp at which transactional keys were read.
    timestamp: Option<u64>,
}

fn import_failure(error: ImportError) -> anyhow::Error {
    let (kind, hint) = match &error {
        ImportError::Tls { .. } => (
            ErrorKind::InvalidArgument,
            "use the PEM files of the source's clients",
        ),
        ImportError::Source(cause) => (
            cause.kind(),
            "check --from, --mode, --api and the TLS options (--from-ca, --from-cert, --from-key), then run it again",
        ),
        ImportError::Conflict(_) => (
            ErrorKind::FailedPrecondition,
            "import into a new database, or use --sync to overwrite and delete the keys that differ",
        ),
        ImportError::TooLarge(_) => (
            ErrorKind::InvalidArgument,
            "shorten or delete it in the source, then run it again",
        ),
        ImportError::Target(cause) => (cause.kind(), "run the import again to resume it"),
        _ => return error.into(),
    };
    fail(kind, error.to_string(), hint)
}

fn parse_source(args: &DbImport) -> Result<Source> {
    let mut source = Source::new(
        args.from.iter().map(|from| from.trim().to_owned()).collect(),
        args.mode.into(),
    );
    source.api = match args.api {
        SourceApi::V1 => ApiVersion::V1,
        SourceApi::V1ttl => ApiVersion::V1Ttl,
        SourceApi::V2 => ApiVersion::V2,
    };
    if let Some(keyspace) = &args.keyspace {
        if args.api != SourceApi::V2 {
            return Err(fail(
                ErrorKind::InvalidArgument,
                "API V1 has no keyspaces",
                "add --api v2, or leave out --keyspace",
            ));
        }
        source.keyspace.clone_from(keyspace);
    }
    if let Some(prefix) = &args.prefix {
        source.prefix = decode_argument(prefix, args.hex)?.into();
    }
    if let Some(ca) = &args.from_ca {
        let client = args.from_cert.as_deref().zip(args.from_key.as_deref());
        source.tls = Some(SourceTls::load(ca, client).map_err(import_failure)?);
    } else if source.endpoints.iter().any(|from| from.starts_with("https://")) {
        return Err(fail(
            ErrorKind::InvalidArgument,
            "the source's address asks for TLS",
            "add --from-ca",
        ));
    }
    Ok(source)
}

pub(super) async fn run(env: &Env, args: DbImport) -> Result<()> {
    let name = args.name.as_str();
    let source = parse_source(&args)?;
    let (pd, identity) = connect_as_operator(env)?;

    // Connect to the source first, so that a wrong address leaves no empty database behind.
    let import = Import::open(&source).await.map_err(import_failure)?;
    let keyspace = match pd.keyspace(name).await {
        Err(Error::NoKeyspace(_)) => {
            let request = CreateRequest {
                name: name.to_owned(),
                ..CreateRequest::default()
            };
            pd.create_database(&request).await.map_err(flaredb_failure)?;
            note(format!(
                "created the database `{name}`; `hearth db update` gives it a project and quotas"
            ));
            pd.keyspace(name).await.map_err(flaredb_failure)?
        }
        result => result.map_err(flaredb_failure)?,
    };
    check_writable(name, keyspace)?;
    if source.mode == Mode::Raw && source.api == ApiVersion::V1 {
        note("TTLs are not copied; if the source has `enable-ttl`, run the import with --api v1ttl");
    }

    let target = KeyspaceHandle {
        pd,
        identity: Some(identity),
        keyspace,
    };
    let on_conflict = if args.sync {
        OnConflict::Sync
    } else {
        OnConflict::Fail
    };
    let mut bar = Progress::new();
    let progress = move |summary: Summary| {
        let keys = summary.written + summary.unchanged + summary.deleted;
        if keys.is_multiple_of(PROGRESS_INTERVAL_KEYS) {
            bar.show(format!("{keys} keys, {} MiB", summary.bytes >> 20));
        }
    };
    let summary = import
        .run(&target, on_conflict, progress)
        .await
        .map_err(import_failure)?;
    if summary.written + summary.unchanged == 0 {
        note("the source has no such keys; check --mode, --api and --prefix");
    }

    let report = ImportReport {
        database: name,
        written: summary.written,
        unchanged: summary.unchanged,
        deleted: summary.deleted,
        bytes: summary.bytes,
        timestamp: summary.timestamp,
    };
    let fields = [
        ("database", name.to_owned()),
        ("keys written", summary.written.to_string()),
        ("keys unchanged", summary.unchanged.to_string()),
        ("keys deleted", summary.deleted.to_string()),
        ("bytes", summary.bytes.to_string()),
    ];
    env.out.show(&report, &fields)
}
