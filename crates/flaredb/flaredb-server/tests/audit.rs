//! Tests that Aegis, the identity service, moves old audit records from its own store into FlareDB's keyspace
//! `iam`, and that reads return the same records afterwards. Records are archived and expired in whole
//! blocks, and at least one block's worth stays in Aegis's store. Record IDs count up from 0.
//!
//! Covers: iam-app, iam-server

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use crate::common::{Cluster, Options, Server, WAIT_TIMEOUT, retry_transient};
use flaredb_client::Raw;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::machines::PeerNames;
use hearth_service::pki::{Authority, signing_request};
use iam_client::wire::AuditFilter;
use iam_client::{Authorizer, AuthorizerConfig, OpContext, Snapshot};
use iam_server::app::{Aegis, Secrets, Settings};
use iam_server::seal::Sealer;
use iam_server::store::records::AUDIT_RECORDS;
use iam_server::store::{MemoryStore, Store};

const DOMAIN: &str = "hearth.internal";
const URL: &str = "https://aegis.test";
const BLOCK_RECORDS: usize = 256;
/// The length of the log when it is archived: three complete blocks and part of a fourth.
const INITIAL_RECORDS: usize = 800;
/// Enough pages to list the whole log, at every page size that the test uses.
const ALL_PAGES: usize = 10;

struct AuditFixture {
    aegis: Aegis,
    /// Aegis's own store, which holds the records that are not archived.
    store: Store,
    /// The context of calls by the operator.
    root: OpContext,
}

impl AuditFixture {
    async fn start(cluster: &Cluster, database: Raw) -> AuditFixture {
        let authorizer = Authorizer::from_snapshot(
            AuthorizerConfig::new(URL, DOMAIN),
            Snapshot::empty(),
            Duration::ZERO,
        );
        let authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
        let secrets = Secrets {
            sealer: Arc::new(Sealer::new([7; 32])),
            ca_cert: authority.cert_pem().to_owned(),
            ca_key: Some(authority.key_pem().to_owned()),
            bootstrap_token: Some("t".repeat(43)),
        };
        let settings = Settings {
            console_url: None,
            public_address: None,
            incarnation: None,
            public_url: URL.to_owned(),
            domain: DOMAIN.to_owned(),
            access_token_lifetime_s: 600,
            audit_keep_days: 400,
            audit_database: Some(database),
        };
        let store = MemoryStore::new(authorizer.clone()).into_store();
        let root = authorizer
            .authenticate_peer(&cluster.identity("operator/root").local_identity())
            .unwrap();
        AuditFixture {
            aegis: Aegis::open(store.clone(), authorizer.clone(), settings, &secrets)
                .await
                .unwrap(),
            store,
            root: OpContext::new(root, "", Instant::now() + WAIT_TIMEOUT, authorizer),
        }
    }

    /// Appends audit records by renewing a certificate `times` times.
    async fn write_records(&self, times: usize) {
        let (_, csr) = signing_request("any").unwrap();
        for _ in 0..times {
            self.aegis
                .renew_certificate(&self.root, PeerNames::default(), &csr)
                .await
                .unwrap();
        }
    }

    /// Returns all records starting at index `from`, through the API that verifiers use.
    async fn records(&self, from: usize) -> Result<Vec<String>, ApiError> {
        let mut records = Vec::new();
        loop {
            let next = self
                .aegis
                .audit_records(&self.root, (from + records.len()) as u64)
                .await?;
            if next.records.is_empty() {
                return Ok(records);
            }
            records.extend(next.records);
        }
    }

    /// Returns the record IDs, newest first, from up to `max_pages` pages of the API that users browse.
    async fn paged_ids(&self, page_size: usize, max_pages: usize) -> Vec<u64> {
        let mut ids = Vec::new();
        let mut token = None;
        for _ in 0..max_pages {
            let page = self
                .aegis
                .audit(&self.root, &AuditFilter::default(), page_size, token.as_ref())
                .await
                .unwrap();
            ids.extend(page.items.iter().map(|entry| entry.record.id));
            let Some(next) = page.next_page else { break };
            token = Some(next.parse().unwrap());
        }
        ids
    }
}

/// Returns the record IDs in `ids` in the order in which pages list them.
fn newest_first(ids: std::ops::Range<usize>) -> Vec<u64> {
    ids.rev().map(|id| id as u64).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_records_are_archived_and_writes_do_not_need_the_database() {
    let mut cluster = Cluster::start(&Options::one_store());
    let iam = cluster.raw("service/aegis", "iam").await;
    let audit = AuditFixture::start(&cluster, iam.clone()).await;
    // The log already has one record.
    audit.write_records(INITIAL_RECORDS - 1).await;
    let written = audit.records(0).await.unwrap();
    assert_eq!(written.len(), INITIAL_RECORDS);

    // Archive from two callers at once, while a third reads. Only two blocks move, because a third would
    // leave less than a block in Aegis's store.
    let (first_moved, second_moved, read) = tokio::join!(
        audit.aegis.maintain_audit_log(),
        audit.aegis.maintain_audit_log(),
        audit.records(0)
    );
    assert_eq!(first_moved.unwrap() + second_moved.unwrap(), 512);
    assert_eq!(read.unwrap(), written);
    let unarchived = audit.store.list(AUDIT_RECORDS).await.unwrap().len();
    assert_eq!(unarchived, INITIAL_RECORDS - 2 * BLOCK_RECORDS);

    // Reads that span the archive and the store are complete, wherever they start and their pages end.
    assert_eq!(audit.records(100).await.unwrap(), written[100..]);
    for page_size in [96, 100, 500] {
        assert_eq!(
            audit.paged_ids(page_size, ALL_PAGES).await,
            newest_first(0..INITIAL_RECORDS)
        );
    }

    // While the database is down, a record can be written and the newest block's worth can be read.
    cluster.stores.iter_mut().for_each(Server::kill);
    audit.write_records(1).await;
    let mut record_count = INITIAL_RECORDS + 1;
    let first_page = audit.paged_ids(BLOCK_RECORDS, 1).await;
    assert_eq!(
        first_page,
        newest_first(record_count - BLOCK_RECORDS..record_count)
    );
    cluster.stores.iter_mut().for_each(Server::start);

    check_missing_record_is_reported(&audit, &iam).await;

    // Expire all complete blocks, whatever their age. The expiry of each block is itself recorded.
    let complete_blocks = 3;
    let expired = complete_blocks * BLOCK_RECORDS;
    let before_ms = u64::MAX;
    let reported = audit.aegis.expire_audit_records(before_ms).await.unwrap();
    assert_eq!(reported, expired as u64);
    record_count += complete_blocks;
    assert_eq!(
        audit.paged_ids(100, ALL_PAGES).await,
        newest_first(expired..record_count)
    );

    // The log now starts after the expired records.
    let state = audit.aegis.audit_state(&audit.root).await.unwrap();
    assert_eq!(state.start.size(), expired as u64);
}

/// A record that is missing from the database is reported as data loss.
async fn check_missing_record_is_reported(audit: &AuditFixture, iam: &Raw) {
    // Delete the first archived record, and put it back afterwards.
    let archive_prefix = b"trail/";
    let no_end = b"";
    let mut archived = retry_transient(|| iam.scan(archive_prefix, no_end, 1))
        .await
        .unwrap();
    let lost = archived.remove(0);
    retry_transient(|| iam.delete(&lost.key)).await.unwrap();
    assert_eq!(audit.records(0).await.unwrap_err().kind, ErrorKind::DataLoss);
    let no_ttl = 0;
    retry_transient(|| iam.put(&lost.key, &lost.value, no_ttl))
        .await
        .unwrap();
}
