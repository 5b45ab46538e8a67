//! Tests of behaviour common to all jobs: their operations, cancellation, and recovery after a server crash.

use axum::routing::get;
use hearth_types::ErrorKind;
use iam_client::{Node, Role};
use plasmavmc_client::types::{Operation, OperationState, VolumeState};
use reqwest::Method;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Fixture, MIB, body, refused};
use crate::crash::insist;
use crate::harness::{PATIENCE, until};
use crate::volumes::{is, wanted};

/// Test fixture with the VM `web`, the detached volumes `in` and `out`, and a web server that serves an
/// image. Requests are sent as the user `olga`.
pub(super) struct Jobs {
    pub(super) it: Fixture,
    token: String,
    image_url: String,
    /// Requests in flight. Each task returns the status and body of its response.
    requests: JoinSet<reqwest::Result<(u16, String)>>,
    _web_server: JoinSet<std::io::Result<()>>,
}

fn image() -> Vec<u8> {
    [vec![7; 510], vec![0x55, 0xaa]].concat()
}

/// Returns an encoded VM import stream with two disks.
pub(crate) fn vm_stream() -> Vec<u8> {
    let disk = json!({"name": "disk", "bus": "scsi", "size_bytes": MIB});
    let header = format!(
        "HEARTHVM{}",
        json!({"name": "new", "memory_bytes": 64 * MIB, "disks": [disk, disk]})
    );
    let mut encoder = plasmavmc_client::sparse::Encoder::new(3 << 20);
    [
        encoder.extent(0, header.as_bytes()),
        encoder.extent(2 << 20, &vec![5; MIB]),
        encoder.finish(),
    ]
    .concat()
}

impl Jobs {
    pub(super) async fn start() -> Self {
        let it = Fixture::start().await;
        it.vm(json!({"name": "web"}), 1).await;
        for volume in ["in", "out"] {
            it.client
                .create_volume(&it.project, &wanted(volume, "local", 1))
                .await
                .unwrap();
            it.fill(
                &is(&it.client, &it.project, volume, VolumeState::Available)
                    .await
                    .id
                    .to_string(),
                2,
            );
        }
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let image_url = format!("http://{}/disk", listener.local_addr().unwrap());
        let mut web_server = JoinSet::new();
        web_server.spawn(
            axum::serve(
                listener,
                axum::Router::new().route("/disk", get(|| async { image() })),
            )
            .into_future(),
        );
        let token = it.cluster.user("olga", Role::Admin, Node::Root);
        Self {
            it,
            token,
            image_url,
            requests: JoinSet::new(),
            _web_server: web_server,
        }
    }

    /// Sends the request that starts a job of this `kind`, without waiting for the response.
    fn send(&mut self, kind: &str) {
        let tls = plasmavmc_client::tls_from_ca(self.it.cluster.ca_pem().as_bytes()).unwrap();
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(rustls::ClientConfig::clone(&tls))
            .build()
            .unwrap();
        let to = |method, path| {
            http.request(
                method,
                format!("https://{}/v1/projects/default/{path}", self.it.server.address),
            )
        };
        let post = |path, body: Value| to(Method::POST, path).header("Idempotency-Key", kind).json(&body);
        let checksum = hex::encode(Sha256::digest(image()));
        let request = match kind {
            "backup" => post("backups", json!({"vm": "web"})),
            "create_image" => post("images", json!({"name": "created", "vm": "web"})),
            "download_image" => post(
                "image-downloads",
                json!({"name": "downloaded", "url": self.image_url, "checksum": checksum}),
            ),
            "upload_image" => to(Method::PUT, "images/uploaded").body(image()),
            "upload_volume" => to(Method::PUT, "volumes/in/contents?raw=true").body(vec![9; MIB]),
            "download_volume" => to(Method::GET, "volumes/out/contents"),
            "import_vm" => to(Method::POST, "vm-imports?sparse=true").body(vm_stream()),
            "a truncated import" => {
                to(Method::POST, "vm-imports?sparse=true").body(vm_stream()[..MIB / 2].to_vec())
            }
            _ => panic!("{kind}"),
        };
        let response = request.bearer_auth(&self.token).send();
        self.requests.spawn(async {
            let response = response.await?;
            Ok((response.status().as_u16(), response.text().await?))
        });
    }

    async fn response(&mut self) -> reqwest::Result<(u16, String)> {
        timeout(PATIENCE, self.requests.join_next())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    }

    /// Starts a job of this `kind`, waits until it blocks at the fail point, and returns its operation.
    pub(super) async fn stall(&mut self, kind: &str, point: &str) -> Operation {
        let reached = self.it.server.fail_points.arm(point);
        self.send(kind);
        timeout(PATIENCE, reached).await.expect(kind).unwrap();
        self.last(kind, |_| true).await
    }

    /// Waits until the newest operation of this `kind` passes `check`, and returns it.
    async fn last(&self, kind: &str, check: fn(&Operation) -> bool) -> Operation {
        until(kind, async || {
            let all = insist("listing", async || {
                self.it.client.all_operations(&self.it.project, 100).await
            })
            .await;
            all.into_iter()
                .rfind(|operation| operation.kind == kind)
                .filter(check)
        })
        .await
    }

    /// Waits for the newest operation of this `kind` to end and checks its state and detail. Returns its
    /// error message, which is empty if it succeeded.
    async fn expect(&self, kind: &str, state: OperationState, detail: &str) -> String {
        let ended = self.last(kind, |operation| operation.ended_at.is_some()).await;
        assert!(
            ended.state == state && ended.detail.as_ref().unwrap().contains(detail),
            "{ended:?}"
        );
        ended.error.unwrap_or_default()
    }

    async fn count(&self, prefix: &str) -> usize {
        self.it
            .cluster
            .store
            .list(format!("/plasmavmc/v1/{prefix}"))
            .await
            .unwrap()
            .kvs
            .len()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_is_cancelled_only_with_its_permission_and_changes_nothing() {
    let mut jobs = Jobs::start().await;
    let cluster = &jobs.it.cluster;
    let client = jobs.it.client.clone();
    let project = jobs.it.project.clone();
    cluster.world.project("other").unwrap();
    let other = "other".parse().unwrap();
    let [viewer, stranger] =
        [("vera", Role::Viewer, &project), ("sam", Role::Admin, &other)].map(|(user, role, project)| {
            let project = cluster.world.authorizer().project(project).unwrap().id;
            cluster.client(&jobs.it.server, &cluster.user(user, role, Node::Project(project)))
        });
    for (kind, status, data) in [
        ("backup", Some(202), "no backup was stored"),
        ("create_image", Some(412), "no image was stored"),
        ("download_image", Some(412), "no image was stored"),
        ("upload_image", Some(412), "no image was stored"),
        ("upload_volume", Some(412), "the volume is unchanged"),
        ("download_volume", None, "the download is incomplete"),
    ] {
        let Operation { id, who, state, .. } = jobs.stall(kind, "job.copied").await;
        assert_eq!((who.as_str(), state), ("olga", OperationState::Running), "{kind}");
        for (client, project, error) in [
            (&viewer, Some(&project), ErrorKind::PermissionDenied),
            (&stranger, Some(&project), ErrorKind::NotFound),
            (&stranger, Some(&other), ErrorKind::NotFound),
            (&stranger, None, ErrorKind::PermissionDenied),
        ] {
            assert_eq!(
                client.cancel_operation(project, &id).await.unwrap_err().kind(),
                Some(error),
                "{kind}"
            );
        }
        client.cancel_operation(Some(&project), &id).await.unwrap();
        assert_eq!(
            jobs.expect(kind, OperationState::Failed, data).await,
            "cancelled by root"
        );
        assert_eq!(
            jobs.response().await.ok().map(|(status, _)| status),
            status,
            "{kind}"
        );
        refused(
            client.cancel_operation(Some(&project), &id).await,
            "already ended",
        );
    }
    assert!(jobs.it.backups().await.is_empty());
    assert_eq!(
        (
            jobs.count("images").await,
            jobs.count("job").await,
            jobs.it.volume_filling("in").await
        ),
        (0, 0, 2)
    );

    // A second upload waits for the first, and runs once the first is cancelled.
    let first = jobs.stall("upload_volume", "job.copied").await;
    jobs.send("upload_volume");
    let second = jobs
        .last("upload_volume", |it| {
            it.state == OperationState::Pending && it.detail.is_some()
        })
        .await;
    assert!(second.detail.unwrap().starts_with("waiting for"));
    client.cancel_operation(Some(&project), &first.id).await.unwrap();
    jobs.expect("upload_volume", OperationState::Done, "replaced the contents")
        .await;
    assert_eq!(jobs.it.volume_filling("in").await, 9);

    // The operation must not reveal the query of a signed URL to other project members.
    jobs.image_url += "-missing?secret";
    jobs.send("download_image");
    let failed = jobs
        .last("download_image", |it| {
            it.error.as_ref().is_some_and(|why| why.contains("404"))
        })
        .await;
    assert!(!format!("{failed:?}").contains("secret"), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_jobs_outlive_their_server_and_transfers_end_with_it() {
    let mut jobs = Jobs::start().await;
    for kind in [
        "create_image",
        "download_image",
        "upload_image",
        "download_volume",
    ] {
        jobs.stall(kind, "job.copied").await;
    }
    let upload = jobs.stall("upload_volume", "job.committing").await;
    refused(
        jobs.it
            .client
            .cancel_operation(Some(&jobs.it.project), &upload.id)
            .await,
        "already storing its result",
    );
    jobs.it.server = jobs
        .it
        .cluster
        .replace(jobs.it.server, "vmc-1", jobs.it.config.clone())
        .await;
    jobs.requests.shutdown().await;
    jobs.expect(
        "download_image",
        OperationState::Done,
        "stored image `downloaded`",
    )
    .await;
    jobs.expect("create_image", OperationState::Done, "stored image `created`")
        .await;
    jobs.send("create_image");
    assert_eq!(
        jobs.response().await.unwrap().0,
        201,
        "the repeated request gets the image"
    );
    for (kind, data) in [
        ("upload_image", "no image was stored"),
        ("upload_volume", "either its old contents or the whole upload"),
        ("download_volume", "incomplete"),
    ] {
        jobs.expect(kind, OperationState::Failed, data).await;
    }
    assert_eq!((jobs.count("images").await, jobs.count("job").await), (2, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_an_older_release_has_stored_is_run() {
    let mut jobs = Jobs::start().await;
    let store = jobs.it.cluster.store.clone();
    // Occupy the leadership key, so that no job runs before its record has been rewritten.
    let election = "/plasmavmc/v1/leadership";
    store.put(election, "another").await.unwrap();
    jobs.it.server = jobs
        .it
        .cluster
        .replace(jobs.it.server, "vmc-1", jobs.it.config.clone())
        .await;
    let create = async || {
        jobs.it
            .client
            .create_backup(&jobs.it.project, &body(json!({"vm": "web"})))
            .await
    };
    let backup = insist("queueing a backup", create).await;
    assert_eq!(jobs.last("backup", |_| true).await.state, OperationState::Pending);

    // Release 2da93797 stored only these fields.
    let stored = store
        .list("/plasmavmc/v1/backups/jobs/")
        .await
        .unwrap()
        .kvs
        .remove(0);
    let record: Value = serde_json::from_slice(&stored.value).unwrap();
    let known = "version id project_id project organisation target namespace backup vm task attempts outcome";
    let older: Value = known
        .split(' ')
        .map(|field| (field, record.get(field).unwrap().clone()))
        .collect();
    store.put(&stored.key, older.to_string()).await.unwrap();
    store.delete(election).await.unwrap();
    jobs.it.done(&backup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unfinished_vm_import_leaves_nothing() {
    let mut jobs = Jobs::start().await;
    let client = jobs.it.client.clone();
    let project = jobs.it.project.clone();
    for failure in ["truncated", "cancelled", "interrupted"] {
        if failure == "truncated" {
            jobs.send("a truncated import");
            assert_eq!(jobs.response().await.unwrap().0, 400);
        } else if failure == "cancelled" {
            let import = jobs.stall("import_vm", "job.copied").await;
            refused(
                client.start_vm(&project, &"new".parse().unwrap()).await,
                "being imported",
            );
            client.cancel_operation(Some(&project), &import.id).await.unwrap();
            assert_eq!(jobs.response().await.unwrap().0, 412);
        } else {
            jobs.stall("import_vm", "job.copied").await;
            jobs.it.server = jobs
                .it
                .cluster
                .replace(jobs.it.server, "vmc-1", jobs.it.config.clone())
                .await;
            jobs.requests.shutdown().await;
        }
        let why = jobs
            .expect("import_vm", OperationState::Failed, "no VM was imported")
            .await;
        assert!(why.contains(failure), "{why}");
        until("the import's records are removed", async || {
            ((
                jobs.count("vms/").await,
                jobs.count("volumes/").await,
                jobs.count("trash/").await,
            ) == (1, 2, 0))
                .then_some(())
        })
        .await;
    }
    jobs.send("import_vm");
    assert_eq!(jobs.response().await.unwrap().0, 200);
    assert_eq!(jobs.it.volume_filling("new-disk2").await, 5);
}
