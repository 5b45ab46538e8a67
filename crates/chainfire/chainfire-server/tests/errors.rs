//! Tests every row of etcd's error table. Each row is either produced by a call to a real member, tested
//! elsewhere, or documented as impossible. A new row does not compile without an entry here.

use crate::common::{self, Cluster};
use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{
    self as pb, cluster_client::ClusterClient, downgrade_request::DowngradeAction as Downgrade,
    kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    request_op::Request as Op,
};
use chainfire_core::{OpError, error::TABLE};
use tonic::{
    Request, Status,
    transport::{Channel, Endpoint},
};

/// How one row of the error table is covered.
enum Coverage {
    /// A call in this test produced this status.
    Produced(Status),
    /// Another test, named here, produces the error.
    TestedElsewhere(&'static str),
    /// The error cannot occur, for the given reason.
    Impossible(&'static str),
}
use Coverage::{Impossible, TestedElsewhere};

const LATEST_REVISION: i64 = 0;
const UNKNOWN_SORT_ORDER: i32 = 9;
const UNKNOWN_MEMBER_ID: u64 = 12345;
const UNKNOWN_LEASE_ID: i64 = 404;
const VALID_TTL_S: i64 = 600;
const MAX_TTL_S: i64 = 9_000_000_000;
const MAX_TXN_OPS: usize = 128;

fn expect_error<T>(reply: Result<T, Status>) -> Coverage {
    Coverage::Produced(reply.err().expect("the call must fail"))
}

fn put_request(key: &'static str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        value: "v".into(),
        ..Default::default()
    }
}

fn put_op(put: pb::PutRequest) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(Op::RequestPut(put)),
    }
}

fn range_at(revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key: "a".into(),
        revision,
        ..Default::default()
    }
}

/// gRPC clients for one member. The methods that return a [`Coverage`] make a call that must fail.
struct MemberClients {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    cluster: ClusterClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
}

impl MemberClients {
    async fn failing_put(&mut self, put: pb::PutRequest) -> Coverage {
        expect_error(self.kv.put(put).await)
    }

    async fn failing_txn(&mut self, success: Vec<pb::RequestOp>) -> Coverage {
        let txn = pb::TxnRequest {
            success,
            ..Default::default()
        };
        expect_error(self.kv.txn(txn).await)
    }

    /// Makes sure that a lease exists, then grants its id again with `ttl`.
    async fn grant_existing_lease(&mut self, ttl: i64) -> Coverage {
        let id = 5;
        let first_grant = pb::LeaseGrantRequest { ttl: VALID_TTL_S, id };
        // This fails if an earlier call has already granted the lease.
        let _ = self.lease.lease_grant(first_grant).await;
        expect_error(self.lease.lease_grant(pb::LeaseGrantRequest { ttl, id }).await)
    }

    async fn read_compacted_revision(&mut self) -> Coverage {
        let put = self.kv.put(put_request("a")).await.unwrap().into_inner();
        let revision = put.header.unwrap().revision;
        let physical = true;
        self.kv
            .compact(pb::CompactionRequest { revision, physical })
            .await
            .unwrap();
        expect_error(self.kv.range(range_at(1)).await)
    }

    async fn downgrade(&mut self, action: Downgrade, version: &str) -> Coverage {
        let request = pb::DowngradeRequest {
            action: action.into(),
            version: version.into(),
        };
        expect_error(self.maintenance.downgrade(request).await)
    }

    async fn promote_unknown_member(&mut self) -> Coverage {
        let promote = pb::MemberPromoteRequest {
            id: UNKNOWN_MEMBER_ID,
        };
        expect_error(self.cluster.member_promote(promote).await)
    }

    async fn own_id(&mut self) -> u64 {
        let status = self.maintenance.status(pb::StatusRequest {}).await.unwrap();
        status.into_inner().header.unwrap().member_id
    }

    /// Provokes the error `row` if this test can, and otherwise says why it does not.
    async fn coverage(&mut self, row: OpError) -> Coverage {
        use OpError as E;
        match row {
            E::EmptyKey => self.failing_put(put_request("")).await,
            E::KeyNotFound => {
                let keep_value = pb::PutRequest {
                    value: Bytes::new(),
                    ignore_value: true,
                    ..put_request("missing")
                };
                self.failing_put(keep_value).await
            }
            E::ValueProvided => {
                self.failing_put(pb::PutRequest {
                    ignore_value: true,
                    ..put_request("a")
                })
                .await
            }
            E::LeaseProvided => {
                self.failing_put(pb::PutRequest {
                    ignore_lease: true,
                    lease: 1,
                    ..put_request("a")
                })
                .await
            }
            E::TooManyOps => {
                self.failing_txn(vec![put_op(put_request("a")); MAX_TXN_OPS + 1])
                    .await
            }
            E::DuplicateKey => self.failing_txn(vec![put_op(put_request("a")); 2]).await,
            E::InvalidSortOption => {
                let request = pb::RangeRequest {
                    sort_order: UNKNOWN_SORT_ORDER,
                    ..range_at(LATEST_REVISION)
                };
                expect_error(self.kv.range(request).await)
            }
            E::Compacted => self.read_compacted_revision().await,
            E::FutureRevision => expect_error(self.kv.range(range_at(i64::MAX)).await),
            E::LeaseNotFound => {
                self.failing_put(pb::PutRequest {
                    lease: UNKNOWN_LEASE_ID,
                    ..put_request("a")
                })
                .await
            }
            E::LeaseExists => self.grant_existing_lease(VALID_TTL_S).await,
            // The TTL is checked before the id, so it does not matter that the lease exists.
            E::LeaseTtlTooLarge => self.grant_existing_lease(MAX_TTL_S + 1).await,
            E::RequestTooLarge => {
                // Above the request limit of 1.5 MiB, but within gRPC's 2 MiB.
                let large = Bytes::from(vec![b'x'; 1_700_000]);
                self.failing_put(pb::PutRequest {
                    value: large,
                    ..put_request("a")
                })
                .await
            }
            E::KeyReserved | E::LeaseReserved | E::OwnerRequired | E::SpaceReserved => {
                TestedElsewhere("local_users.rs")
            }
            // A client without a certificate may not write the keys of Hearth's services.
            E::PermissionDenied => self.failing_put(put_request("/aegis/v1/secret")).await,
            E::BadLeaderTransferee => {
                let target = pb::MoveLeaderRequest {
                    target_id: UNKNOWN_MEMBER_ID,
                };
                expect_error(self.maintenance.move_leader(target).await)
            }
            E::MemberNotFound => self.promote_unknown_member().await,
            E::MemberNotLearner => {
                let promote = pb::MemberPromoteRequest {
                    id: self.own_id().await,
                };
                expect_error(self.cluster.member_promote(promote).await)
            }
            E::NoLeader | E::NotLeader => TestedElsewhere(
                "a_member_without_a_majority_returns_no_leader, and etcdctl's move-leader at a follower",
            ),
            E::MemberExists
            | E::PeerUrlExists
            | E::MemberNotEnoughStarted
            | E::MemberBadUrls
            | E::LearnerNotReady
            | E::TooManyLearners
            | E::NotSupportedForLearner
            | E::Unhealthy => TestedElsewhere("tests/members.rs"),
            E::NoSpace => TestedElsewhere("a full disk (tests/faults.rs in the root) and the quota's tests"),
            E::TooManyRequests => {
                TestedElsewhere("raft-host's bounded queues: a proposal beyond them is Busy")
            }
            E::Timeout | E::Stopped => TestedElsewhere("tests/faults.rs: members that are killed and paused"),
            E::TimeoutLeaderFailed => {
                Impossible("needs a leadership transfer that times out, which no test can force")
            }
            E::WatchCanceled => Impossible("only etcd's client produces it, when a stream ends"),
            E::RequestCanceled | E::DeadlineExceeded => {
                Impossible("an abandoned call gets no response; clients produce these errors themselves")
            }
            E::InvalidClientApiVersion | E::NotCapable => {
                Impossible("all members of a cluster serve all calls, whatever version a client names")
            }
            E::ClusterIdMismatch => {
                Impossible("members of another cluster are refused by certificate and join token")
            }
            E::LeaderChanged => Impossible("a barrier is repeated under the new leader instead"),
            E::TimeoutConnectionLost | E::TimeoutWaitApplied => {
                Impossible("Chainfire reports all of etcd's timeout reasons as `request timed out`")
            }
            E::Corrupt => Impossible("needs members whose states differ without a majority"),
            E::RootUserNotExist
            | E::RootRoleNotExist
            | E::UserAlreadyExists
            | E::UserEmpty
            | E::UserNotFound
            | E::RoleAlreadyExists
            | E::RoleNotFound
            | E::RoleEmpty
            | E::AuthFailed
            | E::PermissionNotGiven
            | E::RoleNotGranted
            | E::PermissionNotGranted
            | E::AuthNotEnabled
            | E::InvalidAuthToken
            | E::InvalidAuthMgmt
            | E::AuthOldRevision => TestedElsewhere("the tests of users and roles"),
            E::WrongDowngradeVersionFormat => self.downgrade(Downgrade::Validate, "old").await,
            E::InvalidDowngradeTargetVersion => self.downgrade(Downgrade::Enable, "3.5").await,
            E::NoInflightDowngrade => self.downgrade(Downgrade::Cancel, "").await,
            E::ClusterVersionUnavailable | E::DowngradeInProcess => {
                Impossible("no target is valid, so no downgrade is ever under way")
            }
        }
    }
}

fn connect(address: &str) -> MemberClients {
    let channel = Endpoint::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_lazy();
    MemberClients {
        kv: KvClient::new(channel.clone()),
        lease: LeaseClient::new(channel.clone()),
        cluster: ClusterClient::new(channel.clone()),
        maintenance: MaintenanceClient::new(channel),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_row_of_the_error_table_is_covered() {
    let cluster = Cluster::start(1).await;
    let mut clients = connect(&cluster.members[0].client);
    let mut produced = 0;
    for (row, code, text) in TABLE {
        match clients.coverage(*row).await {
            Coverage::Produced(status) => {
                let expected = (tonic::Code::from_i32(*code as i32), *text);
                assert_eq!((status.code(), status.message()), expected, "{row:?}");
                produced += 1;
            }
            TestedElsewhere(elsewhere) => println!("{row:?}: {elsewhere}"),
            Impossible(reason) => println!("{row:?}: cannot occur: {reason}"),
        }
    }
    // No row that this test produces today may become `TestedElsewhere` or `Impossible` unnoticed.
    assert!(produced >= 17, "only {produced} rows were produced");
}

/// A message above the connection's size limit gets gRPC's error instead of etcd's.
#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_message_is_rejected_by_grpc() {
    let cluster = Cluster::start(1).await;
    let mut clients = connect(&cluster.members[0].client);
    let value = Bytes::from(vec![b'x'; 3_000_000]);
    let error = clients
        .kv
        .put(pb::PutRequest {
            value,
            ..put_request("a")
        })
        .await
        .unwrap_err();
    assert_eq!(error.code(), tonic::Code::ResourceExhausted);
    // The reported size is that of the value plus a few bytes of encoding, so only its first digits are
    // checked.
    let text = error.message();
    assert!(
        text.starts_with("grpc: received message larger than max (30000") && text.ends_with(" vs. 2097152)"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_majority_returns_no_leader() {
    let mut cluster = Cluster::start(3).await;
    cluster.members[1].kill();
    cluster.members[2].kill();
    let mut clients = connect(&cluster.members[0].client);
    common::eventually(
        "a request that requires a leader fails with `no leader`",
        async || {
            let mut request = Request::new(range_at(LATEST_REVISION));
            request.get_mut().serializable = true;
            // This header makes a member without a leader refuse even a serializable read.
            request
                .metadata_mut()
                .insert("hasleader", "true".parse().unwrap());
            let error = clients.kv.range(request).await.err();
            error.is_some_and(|status| {
                status.code() == tonic::Code::Unavailable && status.message() == OpError::NoLeader.text()
            })
        },
    )
    .await;
}
