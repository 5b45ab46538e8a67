//! Tests that Aegis, the identity service, moves old audit records from its own store into FlareDB's keyspace
//! `iam`, and that reads return the same records afterwards. Records are archived and expired in blocks of
//! 256, and at least one block's worth stays in Aegis's store.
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_records_are_archived_and_writes_do_not_need_the_database() {
    let mut cluster = Cluster::start(&Options::one_store());
    let iam = cluster.raw("service/aegis", "iam").await;
    let audit = AuditFixture::start(&cluster, iam.clone()).await;
    // The log already has one record.
    audit.write_records(799).await;
    let written = audit.records(0).await.unwrap();
    assert_eq!(written.len(), 800);

    // Archive from two callers at once, while a third reads. Two blocks (512 records) move, and 288 stay.
    let (first_moved, second_moved, read) = tokio::join!(
        audit.aegis.maintain_audit_log(),
        audit.aegis.maintain_audit_log(),
        audit.records(0)
    );
    assert_eq!(first_moved.unwrap() + second_moved.unwrap(), 512);
    assert_eq!(read.unwrap(), written);
    assert_eq!(audit.store.list(AUDIT_RECORDS).await.unwrap().len(), 288);
    assert_eq!(audit.records(100).await.unwrap(), written[100..]);
    for page_size in [96, 100, 500] {
        assert_eq!(
            audit.paged_ids(page_size, 10).await,
            Vec::from_iter((0..800).rev())
        );
    }

    // Records can be written, and the newest 256 of the 801 read, while the database is down.
    cluster.stores.iter_mut().for_each(Server::kill);
    audit.write_records(1).await;
    assert_eq!(audit.paged_ids(256, 1).await, Vec::from_iter((545..801).rev()));
    cluster.stores.iter_mut().for_each(Server::start);

    check_missing_record_is_reported(&audit, &iam).await;

    // Expire all three complete blocks (768 records). Each expiry adds a record, which makes 804. The log's
    // `start` then counts the expired records.
    assert_eq!(audit.aegis.expire_audit_records(u64::MAX).await.unwrap(), 768);
    assert_eq!(audit.paged_ids(100, 10).await, Vec::from_iter((768..804).rev()));
    assert_eq!(
        audit.aegis.audit_state(&audit.root).await.unwrap().start.size(),
        768
    );
}

/// A record that is missing from the database is reported as data loss.
async fn check_missing_record_is_reported(audit: &AuditFixture, iam: &Raw) {
    // Delete the first archived record, and put it back afterwards.
    let mut first_page = retry_transient(|| iam.scan(b"trail/", b"", 1)).await.unwrap();
    let lost = first_page.remove(0);
    retry_transient(|| iam.delete(&lost.key)).await.unwrap();
    assert_eq!(audit.records(0).await.unwrap_err().kind, ErrorKind::DataLoss);
    let no_ttl = 0;
    retry_transient(|| iam.put(&lost.key, &lost.value, no_ttl))
        .await
        .unwrap();
}
