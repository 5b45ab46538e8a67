//! Lists every field of kvproto's requests and how a store handles it. A field that is missing here fails the
//! build.
//!
//! Each row of the `fields!` table names a message and sorts its fields into groups:
//!
//! - Fields in braces are supported.
//! - `parts` are nested messages, which are checked recursively.
//! - `enums` fail the request if they have a value unknown to this release, which would otherwise be read as
//!   the default.
//! - `hints` are ignored, because they cannot change a result. They serve scheduling and diagnostics, or
//!   allow an optimization that a store is free to skip.
//! - `refused` fields fail the request unless they have their default value.
//! - `and` names a function with additional checks.

use flaredb_client::wire::kvrpcpb::{self as kv, prewrite_request::PessimisticAction};

/// A request, or a message nested in one, whose fields can be checked.
pub(crate) trait Fields {
    /// Fails with a message for the client if the request uses an unsupported feature.
    fn check(&self) -> Result<(), String>;
}

pub(crate) fn unsupported(feature: &str) -> String {
    format!("FlareDB does not support {feature}; turn that off in the client")
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn check_enum_value<T: TryFrom<i32>>(name: &str, value: i32) -> Result<(), String> {
    T::try_from(value)
        .map(drop)
        .map_err(|_| unsupported(&format!("`{name}` {value}")))
}

/// Implements [`Fields`] for each row of the table below.
macro_rules! fields {
    ($(
        $message:ident { $($supported:ident)* }
        $(parts [$($part:ident)*])?
        $(enums [$($enum_field:ident: $enum_type:ident)*])?
        $(hints [$($hint:ident)*])?
        $(refused [$($refused:ident)*])?
        $(and $extra_check:ident)?;
    )*) => {
        $(impl Fields for kv::$message {
            fn check(&self) -> Result<(), String> {
                // The pattern has no `..`, so a field that the row omits does not compile.
                let Self {
                    $($supported: _,)*
                    $($($part,)*)?
                    $($($enum_field,)*)?
                    $($($hint: _,)*)?
                    $($($refused,)*)?
                } = self;

                // A part is an `Option` or a `Vec`; both have `iter`.
                $($($part.iter().try_for_each(Fields::check)?;)*)?
                $($(check_enum_value::<kv::$enum_type>(stringify!($enum_field), *$enum_field)?;)*)?
                $($(if !is_default($refused) {
                    let field = concat!("`", stringify!($message), ".", stringify!($refused), "`");
                    return Err(unsupported(field));
                })*)?
                $($extra_check(self)?;)?
                Ok(())
            }
        })*
    };
}

fields! {
    // `sync_log`, `applied_index` and the keyspace fields can be ignored: every write is synced, every read
    // is up to date, and a key's prefix identifies its keyspace.
    Context { region_id region_epoch peer term replica_read stale_read resolved_locks committed_locks
        is_retry_request cluster_id }
        enums [isolation_level: IsolationLevel api_version: ApiVersion]
        hints [sync_log applied_index keyspace keyspace_name priority not_fill_cache record_time_stat record_scan_stat
            max_execution_duration_ms task_id resource_group_tag disk_full_opt request_source txn_source busy_threshold_ms
            request_origin buckets_version trace_id trace_control_flags]
        and check_api_version;
    Mutation { key value } enums [op: Op assertion: Assertion] and reject_shared_locks;
    TxnInfo { txn status } refused [is_txn_file];

    RawGetRequest { key cf } parts [context];
    RawBatchGetRequest { keys cf } parts [context];
    // `for_cas` asks for a write that is atomic with respect to compare-and-swap. Every write is.
    RawPutRequest { key value cf ttl } parts [context] hints [for_cas];
    RawBatchPutRequest { pairs cf ttl ttls } parts [context] hints [for_cas];
    RawDeleteRequest { key cf } parts [context] hints [for_cas];
    RawBatchDeleteRequest { keys cf } parts [context] hints [for_cas];
    RawScanRequest { start_key end_key limit key_only cf reverse } parts [context];
    RawBatchScanRequest { ranges each_limit key_only cf reverse } parts [context];
    RawDeleteRangeRequest { start_key end_key cf } parts [context];
    RawGetKeyTtlRequest { key cf } parts [context];
    RawCasRequest { key value previous_not_exist previous_value cf ttl delete } parts [context];
    RawChecksumRequest { algorithm ranges } parts [context];

    GetRequest { key version need_commit_ts } parts [context];
    BatchGetRequest { keys version need_commit_ts } parts [context];
    ScanRequest { start_key end_key limit version key_only reverse sample_step } parts [context];
    PrewriteRequest { primary_lock start_version lock_ttl skip_constraint_check pessimistic_actions txn_size for_update_ts
            min_commit_ts use_async_commit secondaries try_one_pc max_commit_ts for_update_ts_constraints }
        parts [context mutations]
        enums [assertion_level: AssertionLevel]
        refused [txn_file_chunks]
        and check_per_mutation_fields;
    PessimisticLockRequest { primary_lock start_version lock_ttl for_update_ts wait_timeout return_values min_commit_ts
            check_existence lock_only_if_exists }
        parts [context mutations]
        enums [wake_up_mode: PessimisticLockWakeUpMode]
        hints [is_first_lock]
        refused [force]
        and check_force_lock_has_one_key;
    PessimisticRollbackRequest { start_version for_update_ts keys } parts [context];
    CommitRequest { start_version keys commit_version } parts [context] hints [commit_role primary_key use_async_commit]
        refused [is_txn_file];
    BatchRollbackRequest { start_version keys } parts [context] refused [is_txn_file];
    CleanupRequest { key start_version current_ts } parts [context];
    TxnHeartBeatRequest { primary_lock start_version advise_lock_ttl min_commit_ts } parts [context] refused [is_txn_file];
    CheckTxnStatusRequest { primary_key lock_ts caller_start_ts current_ts rollback_if_not_exist force_sync_commit
        resolving_pessimistic_lock verify_is_primary } parts [context] refused [is_txn_file];
    CheckSecondaryLocksRequest { keys start_version } parts [context];
    ResolveLockRequest { start_version commit_version keys } parts [context txn_infos] hints [is_async] refused [is_txn_file];
    ScanLockRequest { max_version start_key end_key limit } parts [context];
    // Stores garbage-collect up to the placement driver's safe point, not the request's.
    GcRequest {} parts [context] hints [safe_point];
    DeleteRangeRequest { start_key end_key notify_only } parts [context];
    UnsafeDestroyRangeRequest { start_key end_key } parts [context];
    // `is_raw_kv` is not needed, because a region's keys are either all raw or all transactional.
    SplitRegionRequest { split_key split_keys } parts [context] hints [is_raw_kv];
}

fn check_api_version(context: &kv::Context) -> Result<(), String> {
    match context.api_version() {
        kv::ApiVersion::V3 => Err(unsupported("API V3")),
        _ => Ok(()),
    }
}

fn reject_shared_locks(mutation: &kv::Mutation) -> Result<(), String> {
    match mutation.op() {
        kv::Op::SharedLock | kv::Op::SharedPessimisticLock => Err(unsupported("shared locks")),
        _ => Ok(()),
    }
}

fn check_per_mutation_fields(request: &kv::PrewriteRequest) -> Result<(), String> {
    let mut constraints = request.for_update_ts_constraints.iter();
    if constraints.any(|constraint| constraint.index as usize >= request.mutations.len()) {
        return Err("`for_update_ts_constraints` has an index beyond the mutations".to_owned());
    }
    let mut actions = request.pessimistic_actions.iter();
    actions.try_for_each(|action| check_enum_value::<PessimisticAction>("pessimistic_actions", *action))
}

fn check_force_lock_has_one_key(request: &kv::PessimisticLockRequest) -> Result<(), String> {
    if request.wake_up_mode() == kv::PessimisticLockWakeUpMode::WakeUpModeForceLock
        && request.mutations.len() != 1
    {
        return Err("`WakeUpModeForceLock` takes one key per request".to_owned());
    }
    Ok(())
}
