//! Implements the `Database` trait of the simulator's bank workload with kvproto calls over gRPC. A call that
//! returns `None` got no definite response.

use std::time::Duration;

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb::{self as kv, prewrite_request::PessimisticAction};
use flaredb_client::wire::tikvpb::tikv_client::TikvClient;
use flaredb_core::txn::{CheckStatus, PessimisticLock, Prewrite};
use flaredb_sim::bank::{Database, TxnCall, TxnCallResponse};
use tonic::transport::Channel;

use crate::common::txn::Txn;

/// Timeout of one attempt. A paused store responds later than this, and still executes the request.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

impl Database for &Txn {
    async fn timestamp(&self) -> u64 {
        self.now().await
    }

    async fn pause(&self, ms: u64) {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    async fn in_same_region(&self, a: &Bytes, b: &Bytes) -> bool {
        self.pd
            .region(a)
            .await
            .is_ok_and(|route| route.region.contains(b))
    }

    async fn attempt(&self, key: &Bytes, call: &TxnCall) -> Option<TxnCallResponse> {
        let (stub, context) = self.locate(key).await.ok()?;
        let store = Store {
            stub,
            context: Some(context),
            key: key.clone(),
        };
        let sending = store.send(call.clone());
        tokio::time::timeout(ATTEMPT_TIMEOUT, sending)
            .await
            .unwrap_or(None)
    }
}

/// The destination of one call: a key, and the store that leads its region.
struct Store {
    stub: TikvClient<Channel>,
    context: Option<kv::Context>,
    key: Bytes,
}

/// Sends a request, and returns `None` from the enclosing function on a transport or region error. This is a
/// macro because kvproto's messages share field names but no trait.
macro_rules! call {
    ($store:ident.$call:ident($request:ident { $($fields:tt)* })) => {{
        let request = kv::$request { context: $store.context.clone(), $($fields)*, ..Default::default() };
        let reply = $store.stub.$call(request).await.ok()?.into_inner();
        if reply.region_error.is_some() {
            return None;
        }
        reply
    }};
}

fn response_from_errors(errors: impl IntoIterator<Item = kv::KeyError>) -> TxnCallResponse {
    TxnCallResponse {
        error: errors.into_iter().next(),
        ..TxnCallResponse::default()
    }
}

impl Store {
    #[expect(clippy::needless_update, reason = "some requests have no further fields")]
    async fn send(mut self, call: TxnCall) -> Option<TxnCallResponse> {
        let key = self.key.clone();
        let keys = vec![self.key.clone()];
        Some(match call {
            TxnCall::Get(version, resolved_locks) => {
                self.context.as_mut()?.resolved_locks = resolved_locks;
                let reply = call!(self.kv_get(GetRequest { key, version }));
                TxnCallResponse {
                    value: reply.value,
                    ..response_from_errors(reply.error)
                }
            }
            TxnCall::PessimisticLock(lock_request) => self.pessimistic_lock(lock_request).await?,
            TxnCall::Prewrite(prewrite, one_phase, max_commit_ts) => {
                self.prewrite(prewrite, one_phase, max_commit_ts).await?
            }
            TxnCall::Check(check) => self.check(check).await?,
            TxnCall::Commit(start_version, commit_version) => {
                let reply = call!(self.kv_commit(CommitRequest {
                    keys,
                    start_version,
                    commit_version
                }));
                TxnCallResponse {
                    commit_ts: reply.commit_version,
                    ..response_from_errors(reply.error)
                }
            }
            TxnCall::Rollback(start_version) => {
                let reply = call!(self.kv_batch_rollback(BatchRollbackRequest { keys, start_version }));
                response_from_errors(reply.error)
            }
            TxnCall::Secondary(start_version) => {
                let mut reply =
                    call!(self.kv_check_secondary_locks(CheckSecondaryLocksRequest { keys, start_version }));
                TxnCallResponse {
                    lock: reply.locks.pop(),
                    commit_ts: reply.commit_ts,
                    ..response_from_errors(reply.error)
                }
            }
            TxnCall::Resolve(start_version, commit_version) => {
                let reply = call!(self.kv_resolve_lock(ResolveLockRequest {
                    keys,
                    start_version,
                    commit_version
                }));
                response_from_errors(reply.error)
            }
        })
    }

    async fn pessimistic_lock(mut self, lock_request: PessimisticLock) -> Option<TxnCallResponse> {
        let mutation = kv::Mutation {
            op: kv::Op::PessimisticLock.into(),
            key: self.key,
            ..Default::default()
        };
        let mut reply = call!(self.kv_pessimistic_lock(PessimisticLockRequest {
            mutations: vec![mutation],
            primary_lock: lock_request.primary,
            start_version: lock_request.start_ts,
            lock_ttl: lock_request.ttl_ms,
            for_update_ts: lock_request.for_update_ts,
            min_commit_ts: lock_request.min_commit_ts,
            wait_timeout: 1,
            return_values: true
        }));
        Some(TxnCallResponse {
            value: reply.values.pop().unwrap_or_default(),
            ..response_from_errors(reply.errors)
        })
    }

    async fn prewrite(
        mut self,
        prewrite: Prewrite,
        try_one_pc: bool,
        max_commit_ts: u64,
    ) -> Option<TxnCallResponse> {
        let mut mutations = Vec::new();
        let mut pessimistic_actions = Vec::new();
        for put in prewrite.mutations {
            let action = if put.has_pessimistic_lock {
                PessimisticAction::DoPessimisticCheck
            } else {
                PessimisticAction::SkipPessimisticCheck
            };
            pessimistic_actions.push(i32::from(action));
            mutations.push(kv::Mutation {
                op: kv::Op::Put.into(),
                key: put.key,
                value: put.value,
                ..Default::default()
            });
        }
        let reply = call!(self.kv_prewrite(PrewriteRequest {
            mutations,
            pessimistic_actions,
            primary_lock: prewrite.primary,
            secondaries: prewrite.secondaries,
            start_version: prewrite.start_ts,
            lock_ttl: prewrite.ttl_ms,
            for_update_ts: prewrite.for_update_ts,
            min_commit_ts: prewrite.min_commit_ts,
            use_async_commit: prewrite.async_commit,
            try_one_pc,
            max_commit_ts
        }));
        Some(TxnCallResponse {
            commit_ts: reply.one_pc_commit_ts,
            min_commit_ts: reply.min_commit_ts,
            ..response_from_errors(reply.errors)
        })
    }

    async fn check(mut self, check: CheckStatus) -> Option<TxnCallResponse> {
        let reply = call!(self.kv_check_txn_status(CheckTxnStatusRequest {
            primary_key: check.primary,
            lock_ts: check.start_ts,
            caller_start_ts: check.caller_start_ts,
            current_ts: check.now_ts,
            rollback_if_not_exist: check.roll_back_absent,
            verify_is_primary: check.verify_primary
        }));
        Some(TxnCallResponse {
            is_pushed: reply.action() == kv::Action::MinCommitTsPushed,
            lock: reply.lock_info,
            commit_ts: reply.commit_version,
            ..response_from_errors(reply.error)
        })
    }
}
